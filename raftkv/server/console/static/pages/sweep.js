// The comparison of a sweep's jobs: how their commands differ, how long they ran, and their results.

import { html } from "../vendor/htm-preact.js";
import { UNKNOWN, count, exactDuration, idOfText, needsOf } from "../format.js";
import { Cut, Empty, Icon, List, Message, Search, State } from "../parts.js";
import { link, replace } from "../router.js";

const STATES = ["submitted", "queued", "running", "succeeded", "failed", "cancelled", "timed_out"];

/** The result, or what says why there is none. */
function outcomeOf(row) {
  if (row.result) return html`<code><${Cut} text=${row.result} /></code>`;
  const note = row.why || row.progress || (row.state !== "succeeded" && row.error);
  return note ? html`<span class="quiet"><${Cut} text=${note} /></span>` : UNKNOWN;
}

// `name` is the value of the route's parameter `sort`.
const COLUMNS = [
  { name: "job", title: "Job", long: true, cell: (row) => html`<code>${row.job}</code>` },
  { name: "command", title: "Command", long: true, cell: (row) => (row.command ? html`<code>${row.command}</code>` : UNKNOWN) },
  { name: "state", title: "State", cell: (row) => html`<${State} name=${row.state} />` },
  { name: "duration", title: "Duration", number: true, cell: (row) => exactDuration(row.duration_s) },
  { name: "result", title: "Result", long: true, cell: outcomeOf },
  { title: "Resources", extra: true, cell: (row) => html`<span class="word">${needsOf(row)}</span>` },
];

/** Names the sweep to which a list is narrowed, and leads back to all jobs of the queue. */
export const SweepFilter = ({ queue, view: { sweep, state, search } }) =>
  html`<a class="filter" href=${link(["queues", queue], { state, search })} title="Show the jobs of all sweeps">
    sweep ${sweep}<${Icon} name="cross" /></a>`;

/** `view`: the parameters in the address of the page. The member sorts, so the order covers all pages. */
export function Sweep({ queue, view, selected, href }) {
  const { sweep, state, search, sort, order } = view;
  const linkWith = (changes) => link(["queues", queue], { ...view, ...changes });
  const columns = COLUMNS.map((column) => {
    if (!column.name) return column;
    const current = column.name === sort ? order || "ascending" : null;
    const next = linkWith({ sort: column.name, order: current === "ascending" ? "descending" : "" });
    return { ...column, sort: { href: next, order: current } };
  });
  const empty = html`<${Empty} title="Nothing found.">
    ${state || search ? "No job of this sweep has this state and text." : "No job of this queue belongs to this sweep."}<//>`;
  const above = (data) => html`
    <div class="tools">
      <${Search} label="Search this sweep" value=${search} onChange=${(text) => replace(linkWith({ search: text }))} />
      <${SweepFilter} queue=${queue} view=${view} />
      <${StateTabs} counts=${data?.sweep?.counts} current=${state} linkWith=${linkWith} />
    </div>
    ${data && html`<${Summary} sweep=${data.sweep} plainList=${linkWith({ show: "all", sort: "", order: "" })} />`}`;
  return html`<${List} path=${`queues/${queue}/sweeps/${idOfText(sweep)}`} query=${{ state, search, sort, order }}
    label="Jobs of the sweep" noun="job" version=${(row) => row.state} ...${{ above, columns, empty, selected, href }} />`;
}

function StateTabs({ counts, current, linkWith }) {
  const total = counts && Object.values(counts).reduce((sum, number) => sum + number, 0);
  const tab = (state, words, number) => html`<a href=${linkWith({ state })} aria-current=${state === current ? "true" : null}>
    ${words} ${number != null && html`<b>${count(number)}</b>`}</a>`;
  return html`<nav class="tabs" aria-label="States">
    ${tab("", "all", total)}${STATES.map((state) => tab(state, state.replace("_", " "), counts?.[state]))}</nav>`;
}

/** What the jobs have in common, and what the comparison leaves out. `sweep` is null during the first search. */
function Summary({ sweep, plainList }) {
  if (!sweep) return html`<p class="strip quiet">The member is searching all jobs of the queue for this sweep.</p>`;
  const { common, first_jobs, compared_letters } = sweep;
  return html`
    ${first_jobs != null && html`<${Message} title=${`This sweep has more than ${count(first_jobs)} jobs.`}>
      <p>The counts, the search and the order cover only the first ${count(first_jobs)} by id.
        ${" "}<a href=${plainList}>List all its jobs</a></p><//>`}
    ${(common || compared_letters != null) && html`<div class="strip common">
      <span class="quiet">${common && "The commands have this in common. The column Command shows the rest. "}
        ${compared_letters != null && `Of long commands, only the first and the last ${count(compared_letters / 2)} characters are compared.`}</span>
      ${common && html`<pre tabindex="0" aria-label="Common part of the commands">${common}</pre>`}</div>`}`;
}
