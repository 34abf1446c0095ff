// Pools: how much of each resource is in use, who has it under which quota, and which jobs and requests wait.

import { html } from "../vendor/htm-preact.js";
import { shared, useChanges } from "../api.js";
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
  { title: "Waiting requests", number: true, cell: (row) => (row.waiting ? html`<${State} name="waiting">${count(row.waiting)}<//>` : "0") },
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

const QUOTAS = [
  { title: "Tenant", long: true, cell: (row) => (row.tenant === "*" ? "each other tenant" : row.tenant || "(none)") },
  { title: "Quota", cell: (row) => (Object.keys(row.quota).length === 0 ? "no limit"
    : row.tenant === "*" ? `up to ${amounts(row.quota)}` : html`<${Use} pool=${{ capacity: row.quota, used: row.used }} />`) },
];

const JOB_QUEUES = [
  { title: "Queue", long: true, cell: (row) => row.name },
  { title: "Jobs", number: true, cell: (row) => html`<a href=${link(["queues", row.id], { state: "queued" })}>
    ${row.queued == null ? "counting …" : `${count(row.queued)} queued`}</a>` },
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
    ${data.quotas?.length > 0 && html`<h3>Quotas</h3>
      <${Table} label="Quotas" columns=${QUOTAS} rows=${data.quotas} id=${(row) => row.tenant} />`}
    ${(data.job_queues?.length > 0 || data.complete === false) && html`<h3>Waiting jobs</h3>
      <${Table} label="Waiting jobs" columns=${JOB_QUEUES} rows=${data.job_queues} />
      ${!data.complete && html`<p class="quiet">The member has not searched all queues yet.</p>`}
      ${shared.session?.user && html`<p class="quiet">You see only the queues that your roles may read.</p>`}`}
    <h3>Waiting requests</h3>
    ${data.queue.length === 0
      ? html`<p class="quiet">No request waits. A job makes its request only when a machine has room for it.</p>`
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
