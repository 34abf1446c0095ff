// Locks, elections, semaphores and barriers: who holds them and who waits. An election is a lock whose holder leads.

import { html } from "../vendor/htm-preact.js";
import { useChanges } from "../api.js";
import { count, counted, duration } from "../format.js";
import { Ago, Command, Detail, Empty, Facts, List, Meter, Search, Split, State, Table, quoted, raftkv } from "../parts.js";
import { link, replace } from "../router.js";

const holderText = ({ holders }) =>
  holders.length === 0 ? null : `${holders[0].owner}${holders.length > 1 ? ` and ${counted(holders.length - 1, "other")}` : ""}`;

const isReadWrite = ({ holders, queue = [] }) => [...holders, ...queue].some((row) => row.shared);

const kindText = (row) => (row.kind === "lock" && !isReadWrite(row) ? "lock or election" : row.kind);

const COLUMNS = [
  { title: "Name", long: true, cell: (row) => row.name },
  { title: "Kind", extra: true, cell: kindText },
  { title: "Held by", long: true, cell: (row) => holderText(row) ?? html`<span class="quiet">nobody</span>` },
  { title: "For", number: true, cell: (row) => (row.holders.length ? html`<${Ago} time=${row.holders[0].since} plain />` : "") },
  { title: "Waiting", number: true, cell: (row) => (row.waiting ? html`<${State} name="waiting">${count(row.waiting)}<//>` : "0") },
];

const HOLDERS = [
  { title: "Held by", long: true, cell: (row) => row.owner },
  { title: "For", number: true, cell: (row) => html`<${Ago} time=${row.since} plain />` },
  { title: "Token", number: true, cell: (row) => count(row.token) },
  { title: "Lease", extra: true, cell: (row) => row.lease && html`<code>${row.lease}</code>` },
  { title: "Lease ends in", number: true, cell: (row) => duration(row.left_s) },
];

const QUEUE = [
  { title: "#", cell: (row) => count(row.position) },
  { title: "Waiting", long: true, cell: (row) => row.owner },
  { title: "For", number: true, cell: (row) => html`<${Ago} time=${row.since} plain />` },
];
const WEIGHT = { title: "Weight", number: true, cell: (row) => count(row.weight) };
const PRIORITY = { title: "Priority", number: true, cell: (row) => count(row.priority) };
const SHARED = { title: "Access", cell: (row) => (row.shared ? "shared" : "exclusive") };

/** The columns that say something about one of the rows. */
const extra = (rows) => [
  ...(rows.some((row) => row.weight != null) ? [WEIGHT] : []),
  ...(rows.some((row) => row.priority != null) ? [PRIORITY] : []),
  ...(new Set(rows.map((row) => row.shared)).size > 1 ? [SHARED] : []),
];

export function Locks({ parts: [selected], query: { search = "" } }) {
  useChanges("of=locks");
  const empty = search
    ? html`<${Empty} title="Nothing found.">No lock, semaphore, election or barrier has "${search}" in its name.
        A barrier that only opens and closes is a key: look for it under <a href=${link(["keys"])}>Keys</a>.<//>`
    : html`<${Empty} title="Nobody holds or waits for a lock." command=${raftkv("lock merge -- sleep 60")}>
        This command holds the lock "merge" for a minute:<//>`;
  const find = (text) => replace(link(["locks"], { search: text }));
  const detail = selected && html`<${Detail} key=${selected} path=${`locks/${selected}`}
    back=${link(["locks"], { search })} title=${(data) => data.name} kind=${kindText} show=${Lock} />`;
  return html`
    <h1>Locks</h1>
    <${Split} detail=${detail}>
      <div class="tools"><${Search} label="Search names" value=${search} onChange=${find} /></div>
      <${List} path="locks" query=${{ search }} empty=${empty} noun="entry" nouns="entries" label="Locks"
        columns=${COLUMNS} selected=${selected}
        version=${(row) => `${row.holders[0]?.token} ${row.waiting}`} href=${(row) => link(["locks", row.id], { search })} />
    <//>`;
}

const Holder = ({ holder }) =>
  html`<${Facts} entries=${[
    ["Held by", holder.owner],
    ["For", html`<${Ago} time=${holder.since} plain />`],
    ["Fencing token", count(holder.token)],
    ["Lease", holder.lease && html`<code>${holder.lease}</code>`],
    ["Lease ends in", holder.left_s != null && `${duration(holder.left_s)}, unless it is renewed`],
    ["Weight", holder.weight && count(holder.weight)],
    ["Access", holder.shared && "shared with other readers"],
  ]} />`;

const BREAKING_VERBS = { semaphore: "semaphore", election: "elect" };

/** By the token, which names this hold alone: its lease may serve another lock by the time the command is run. */
function breakCommand({ kind, name, holders }) {
  const option = `--break ${holders.length === 1 ? holders[0].token : "TOKEN"}`;
  return raftkv(`${BREAKING_VERBS[kind] ?? "lock"} ${quoted(name)} ${option}`);
}

function Lock({ data }) {
  const { holders, queue } = data;
  return html`
    ${data.capacity != null && html`<${Meter} name=${data.kind === "barrier" ? "Arrived" : "In use"} used=${data.used ?? 0} capacity=${data.capacity} />`}
    ${(holders.length || data.kind !== "barrier") && html`
      <h3>${holders.length > 1 ? counted(holders.length, holders[0].shared ? "reader" : "holder") : "Holder"}</h3>`}
    ${holders.length === 1 && html`<${Holder} holder=${holders[0]} />`}
    ${holders.length > 1 && html`<${Table} label="Holders" columns=${[...HOLDERS, ...extra(holders)]}
      rows=${holders} id=${(row) => row.token} />`}
    ${holders[0]?.lease && html`<p class="note">If ${holders.length === 1 ? "the" : "a"} holder hangs, this command forces a release:</p>
      <${Command} text=${breakCommand(data)} />`}
    ${holders.length === 0 && data.kind !== "barrier" && html`<p class="quiet">Nobody holds it.</p>`}
    ${kindText(data) === "lock or election" && html`<p class="note">If it is an election, the holder is the leader.</p>`}
    <h3>Queue</h3>
    ${queue.length === 0
      ? html`<p class="quiet">Nobody waits.</p>`
      : html`<${Table} label="Queue" columns=${[...QUEUE, ...extra(queue)]} rows=${queue} id=${(row) => row.position} />`}`;
}
