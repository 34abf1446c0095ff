// Workers: each machine with its queues, what it has and uses, its jobs, and whether it is drained or set aside.

import { html } from "../vendor/htm-preact.js";
import { useChanges } from "../api.js";
import { count, userResources } from "../format.js";
import { Ago, ChangeButton, Detail, Empty, Facts, List, Message, Meter, Search, Split, State, Table, raftkv } from "../parts.js";
import { link, replace } from "../router.js";

/** A bar for each amount that is counted, and the other resources as text. */
function Resources({ machine: { resources, used } }) {
  const others = Object.entries(userResources(resources)).filter(([name]) => !Object.hasOwn(used, name));
  return html`<div class="meters">${Object.entries(used).map(([name, amount]) =>
    html`<${Meter} key=${name} name=${name} used=${amount} capacity=${resources[name]} />`)}</div>${pairs(others)}`;
}

const pairs = (entries) => entries.map(([name, value]) => `${name}=${value}`).join(", ");
const queuesOf = (machine) => machine.queues.map((queue) => queue.name).join(", ");
const mayHaveOtherJobs = (machine) => machine.is_busy && machine.other_queues.length > 0;

const COLUMNS = [
  { title: "Machine", long: true, cell: (row) => row.name },
  { title: "State", cell: (row) => html`<${State} name=${row.state} />${row.is_absent && html`<br /><small>no worker</small>`}
    ${row.problem && html`<br /><small>GPU problem</small>`}` },
  { title: "Queues", long: true, extra: true, cell: queuesOf },
  { title: "Resources", cell: (row) => html`<${Resources} machine=${row} />` },
  { title: "Jobs", number: true, cell: (row) => count(row.jobs_total) + (mayHaveOtherJobs(row) ? "+" : "") },
];

const Drain = ({ drained: { reason, who, since } }) =>
  html`${[reason, who && `by ${who}`].filter(Boolean).join(", ")}${since && html`, <${Ago} time=${since} />`}`;

const QUEUES = [
  { title: "Queue", long: true, cell: (row) => html`<a href=${link(["queues", row.id])}>${row.name}</a>` },
  { title: "State", cell: (row) => html`<${State} name=${row.state} />` },
  { title: "Drained", long: true, cell: (row) => row.drained && html`<${Drain} drained=${row.drained} />` },
];

const JOBS = [
  { title: "Job", long: true, cell: (row) => html`<a href=${link(["queues", row.queue_id, row.id])}><code>${row.job}</code></a>` },
  { title: "Queue", long: true, cell: (row) => row.queue },
];

const ACTIONS = {
  __proto__: null,
  drain: ["Drain", "Drain this machine?", "It finishes its jobs, and until it is reinstated it starts no more of", "is drained"],
  reinstate: ["Reinstate", "Reinstate this machine?", "It starts jobs again of", "is reinstated"],
};

export function Workers({ parts: [selected], query: { search = "" } }) {
  useChanges("of=jobs");
  const detail = selected && html`<${Detail} key=${selected} path=${`workers/${selected}`} back=${link(["workers"], { search })}
    title=${(data) => data.name} kind=${(data) => (data.resources.dispatcher ? "Dispatcher" : "Machine")} show=${Machine} />`;
  const empty = search
    ? html`<${Empty} title="Nothing found.">No machine has "${search}" in its name, its state or its queues.<//>`
    : html`<${Empty} title="There are no workers." command=${raftkv("job work --logs job-logs")}>This command starts one:<//>`;
  const find = (text) => replace(link(["workers"], { search: text }));
  return html`
    <h1>Workers</h1>
    <${Split} detail=${detail}>
      <div class="tools"><${Search} label="Search machines" value=${search} onChange=${find} /></div>
      <${List} path="workers" query=${{ search, dispatchers: "true" }} empty=${empty} noun="machine" label="Machines" columns=${COLUMNS}
        selected=${selected} version=${(row) => `${row.state} ${row.jobs_total}`}
        href=${(row) => link(["workers", row.id], { search })} />
    <//>`;
}

const Machine = ({ data, path }) =>
  html`
    <p class="status"><${State} name=${data.state} />
      ${data.actions.filter((action) => ACTIONS[action]).map((action) => {
        const [label, question, explanation, done] = ACTIONS[action];
        return html`<${ChangeButton} key=${action} ...${{ label, question, path }} body=${{ action }}
          explanation=${`${explanation} ${queuesOf(data)}.`} done=${`Machine ${data.name} ${done}${data.other_queues.length > 0 ? ` only in ${queuesOf(data)}` : ""}.`} />`;
      })}</p>
    ${data.is_absent && html`<${Message} kind="info" icon="clock" title="No worker runs on this machine.">
      <p>It stays drained when a worker starts there.</p><//>`}
    ${data.resources.dispatcher && data.state === "not_answering" && html`<${Message} title="This dispatcher has stopped, or cannot reach the cluster.">
      <p>Its running jobs continue, but it launches no others. Start <code>raftkv job dispatch</code> again.</p><//>`}
    ${data.queues.some((queue) => queue.state === "set_aside") && html`<${Message} title="Job after job has failed here.">
      <p>Other machines get the jobs for a while. Reinstate this machine after a repair.</p><//>`}
    ${data.other_queues.length > 0 && html`<${Message} kind="info" icon="clock" title="It also works on queues that you may not read.">
      <p>Its jobs of ${data.other_queues.join(", ")} are not listed, and you cannot drain it there.</p><//>`}
    ${data.problem && html`<${Message} title="There is a problem with its GPUs."><p>${data.problem}</p><//>`}
    <${Resources} machine=${data} />
    <${Facts} entries=${[["Free", pairs(Object.entries(data.free))], ["Pool", data.pool]]} />
    <h3>Queues</h3>
    <${Table} label="Queues" rows=${data.queues} columns=${data.queues.some((queue) => queue.drained) ? QUEUES : QUEUES.slice(0, -1)} />
    <h3>Jobs</h3>
    ${data.jobs.length === 0
      ? html`<p class="quiet">${data.is_busy ? "It is busy, but has no job of these queues." : "It has no job."}</p>`
      : html`<${Table} label="Jobs" columns=${JOBS} rows=${data.jobs} id=${(row) => `${row.queue_id} ${row.id}`} />`}
    ${data.jobs_total > data.jobs.length &&
      html`<p class="quiet">These are the first ${count(data.jobs.length)} of ${count(data.jobs_total)} jobs.</p>`}`;
