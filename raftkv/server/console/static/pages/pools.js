// Pools: how much of each resource is in use, who has it, and why each request waits.

import { html } from "../vendor/htm-preact.js";
import { useChanges } from "../api.js";
import { amounts, count } from "../format.js";
import { Ago, Detail, Empty, List, Meter, Split, State, Table, raftkv } from "../parts.js";
import { link } from "../router.js";

const Use = ({ pool }) =>
  html`<div class="meters">${Object.entries(pool.capacity).map(([name, capacity]) =>
    html`<${Meter} key=${name} name=${name} used=${pool.used[name] ?? 0} capacity=${capacity} />`)}</div>`;

const COLUMNS = [
  { title: "Pool", long: true, cell: (row) => row.name },
  { title: "In use", cell: (row) => html`<${Use} pool=${row} />` },
  { title: "Grants", number: true, cell: (row) => count(row.grants) },
  { title: "Waiting", number: true, cell: (row) => (row.waiting ? html`<${State} name="waiting">${count(row.waiting)}<//>` : "0") },
];

const HOLDERS = [
  { title: "Held by", long: true, cell: (row) => row.owner },
  { title: "Amount", cell: (row) => amounts(row.request) },
  { title: "On", cell: (row) => row.machine ?? "" },
  { title: "For", number: true, cell: (row) => html`<${Ago} time=${row.since} plain />` },
];

const MACHINES = [
  { title: "Machine", long: true, cell: (row) => row.name },
  { title: "In use", cell: (row) => html`<${Use} pool=${row} />` },
  { title: "Held by", long: true, cell: (row) => row.requests.join(", ") },
];

export function Pools({ parts: [selected] }) {
  useChanges("of=pools");
  const detail = selected && html`<${Detail} key=${selected} path=${`pools/${selected}`} back=${link(["pools"])}
    title=${(data) => data.name} kind=${() => "Pool"} show=${Pool} />`;
  const empty = html`<${Empty} title="There are no pools." command=${raftkv("pool create merge machines=18,mem=2048")}>
    This command creates the first one:<//>`;
  return html`
    <h1>Pools</h1>
    <${Split} detail=${detail}>
      <${List} path="pools" empty=${empty} noun="pool" label="Pools" columns=${COLUMNS} selected=${selected}
        version=${(row) => `${row.grants} ${row.waiting}`} href=${(row) => link(["pools", row.id])} />
    <//>`;
}

const Pool = ({ data }) =>
  html`<${Use} pool=${data} />
    <h3>Queue</h3>
    ${data.queue.length === 0
      ? html`<p class="quiet">Nobody waits.</p>`
      : html`<ol class="requests">${data.queue.map((row) => html`<${Request} key=${row.position} row=${row} />`)}</ol>`}
    ${data.queue.length > 0 && data.waiting > data.queue.length &&
      html`<p class="quiet">These are the first ${count(data.queue.length)} of ${count(data.waiting)} waiting requests.</p>`}
    <h3>Grants</h3>
    ${data.holders.length === 0
      ? html`<p class="quiet">Everything is free.</p>`
      : html`<${Table} label="Grants" columns=${data.machines.length ? HOLDERS : HOLDERS.filter((column) => column.title !== "On")}
          rows=${data.holders} id=${(row) => row.request_id} />`}
    ${data.machines.length > 0 && html`<h3>Machines</h3>
      <${Table} label="Machines" columns=${MACHINES} rows=${data.machines} id=${(row) => row.name} />`}`;

const Request = ({ row }) =>
  html`<li>
    <span class="place">${row.position}</span>
    <div><b>${row.owner}</b> <span>wants ${amounts(row.request)}</span>
      <p>${row.why}</p>
      <small>${row.since && html`waits for <${Ago} time=${row.since} plain />, `}weight ${count(row.weight)}</small></div>
  </li>`;
