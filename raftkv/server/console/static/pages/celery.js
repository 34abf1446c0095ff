// The queues of Celery: their lengths, their oldest messages, and who holds what since when.

import { html } from "../vendor/htm-preact.js";
import { UNKNOWN, count, counted } from "../format.js";
import { Ago, Detail, Empty, Facts, List, Message, Split, State, Table, endpoint } from "../parts.js";
import { link } from "../router.js";

/** A sender's clock may be ahead, but nothing was sent in the future. */
const oldest = (row) =>
  row.oldest_sent == null ? UNKNOWN : row.oldest_seconds > 0 ? html`<${Ago} time=${row.oldest_sent} plain />` : "0 s";

const COLUMNS = [
  { title: "Queue", long: true, cell: (row) => row.name },
  { title: "Prefix", long: true, cell: (row) => row.prefix },
  { title: "Waiting", number: true, cell: (row) => count(row.waiting) },
  { title: "Held", number: true, cell: (row) => count(row.held) },
  { title: "Oldest", number: true, cell: oldest },
];

const HOLDERS = [
  { title: "Holder", long: true, cell: (row) => row.holder || UNKNOWN },
  { title: "State", cell: (row) => html`<${State} name=${row.alive ? "present" : "failed"}>${row.alive ? "alive" : "failed"}<//>` },
  { title: "Held", number: true, cell: (row) => count(row.held) },
];

const Task = ({ row }) => html`${row.task ?? UNKNOWN}
  ${row.task_id && html`<div class="quiet">${row.task_id}</div>`}${row.eta && html`<div class="quiet">ETA ${row.eta}</div>`}`;

const MESSAGES = [
  { title: "Task", long: true, cell: (row) => html`<${Task} row=${row} />` },
  { title: "Holder", long: true, cell: (row) => row.holder || UNKNOWN },
  { title: "Held for", number: true, cell: (row) => html`<${Ago} time=${row.since} plain />` },
];

// The page follows no changes, of which a busy queue has thousands in a second. The console refreshes it by time.
export function Celery({ parts: [selected] }) {
  const empty = html`<${Empty} title="No Celery application uses this cluster as its broker."
    command=${`celery --app tasks --broker raftkv://${endpoint()} worker`}>This command starts a worker:<//>`;
  const detail = selected && html`<${Detail} key=${selected} path=${`celery/${selected}`} back=${link(["celery"])}
    title=${(data) => data.name} kind=${() => "Celery queue"} show=${Queue} />`;
  return html`
    <h1>Celery</h1>
    <${Split} detail=${detail}>
      <${List} path="celery" empty=${empty} noun="queue" label="Celery queues" columns=${COLUMNS} selected=${selected}
        version=${(row) => `${row.waiting} ${row.held}`} href=${(row) => link(["celery", row.id])} />
    <//>`;
}

function Queue({ data }) {
  const stranded = data.holders.reduce((sum, holder) => sum + (holder.alive ? 0 : holder.held), 0);
  const messages = data.messages.map((message, index) => ({ ...message, id: index }));
  return html`
    ${stranded > 0 && html`<${Message} title=${`Workers that have failed hold ${counted(stranded, "message")}.`}>
      Any running worker of this prefix returns them to the queue.<//>`}
    <${Facts} entries=${[
      ["Prefix", data.prefix],
      ["Waiting", count(data.waiting)],
      ["Oldest", data.waiting > 0 && oldest(data)],
      ["Held", count(data.held)],
    ]} />
    ${data.temporary && html`<p class="quiet">This queue ends with its consumer.</p>`}
    ${data.holders.length > 0 && html`
      <section><h3>Holders</h3>
        <${Table} label="Holders" columns=${HOLDERS} rows=${data.holders} id=${(row) => row.lease} /></section>
      <section><h3>Held messages</h3>
        <${Table} label="Held messages" columns=${MESSAGES} rows=${messages} />
        <p class="quiet">${data.held > messages.length && `${count(messages.length)} of ${count(data.held)}. `}The times are
          approximate. A task that has started is held only with acks_late.</p></section>`}`;
}
