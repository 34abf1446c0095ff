// The recent failures of job queues: their numbers in the list of queues, and the list of those of one queue.

import { html } from "../vendor/htm-preact.js";
import { useData } from "../api.js";
import { count } from "../format.js";
import { Ago, Cut, Empty, List, State } from "../parts.js";
import { link } from "../router.js";

// These words name the bounds of console/failures.py and jobs/queries/failures.py.
const PERIOD = "the last 24 hours";
const SEARCHED = "the 100 failures that were recorded last";

const failuresOf = (queue) => link(["queues", queue], { show: "failures" });
const totalOf = ({ counts }) => counts.failed + counts.timed_out;

/** What the search has left out, as short phrases. */
const gapsOf = ({ may_have_more, newest_jobs }) =>
  [
    may_have_more && `among ${SEARCHED}`,
    newest_jobs != null && `among the ${count(newest_jobs)} newest jobs`,
  ].filter(Boolean);

export const FailureScope = () =>
  html`<p class="note">Recent failures are the jobs that have failed or timed out in ${PERIOD}, and were not run again or
    ${" "}removed since. In each queue, the search covers ${SEARCHED}.</p>`;

/** The cell of a queue in the list of queues. */
export function QueueFailures({ queue: { id, kind, counts, failures } }) {
  if (kind === "queue") {
    if (!counts) return html`<span class="quiet">counting …</span>`;
    if (!counts.failed) return html`<span class="quiet">none</span>`;
    return html`<div><a class="failures" href=${link(["queues", id], { state: "failed" })}>
      <${State} name="failed">${count(counts.failed)} failed<//></a><small class="scope">in total, because items have no timestamps</small></div>`;
  }
  if (!failures) return html`<span class="quiet">not searched yet</span>`;
  const found = Object.entries(failures.counts).filter(([, number]) => number);
  const more = failures.may_have_more ? "+" : "";
  const gaps = gapsOf(failures).join(", ");
  return html`<div>
    ${found.length === 0 ? html`<span class="quiet">${gaps ? "none found" : "none"}</span>` : html`
      <a class="failures" href=${failuresOf(id)}>
        ${found.map(([state, number]) => html`<${State} name=${state}>${count(number)}${more} ${state.replace("_", " ")}<//> `)}
        <span class="quiet">latest <${Ago} time=${failures.latest} /></span></a>`}
    ${gaps && html`<small class="scope">${gaps}</small>`}</div>`;
}

/** The tab on the page of a queue. The console opens that page instead of the overview if there is only one queue. */
export function FailureTab({ queue, isCurrent }) {
  const failures = useData(`queues/${queue}/failures`).data?.failures;
  const total = failures ? totalOf(failures) : 0;
  const words = `${count(total)}${failures?.may_have_more ? "+" : ""} recent ${total === 1 ? "failure" : "failures"}`;
  return html`<a href=${failuresOf(queue)} aria-current=${isCurrent ? "true" : null}>
    ${total ? html`<${State} name="failed">${words}<//>` : "recent failures"}</a>`;
}

const columnsOf = (queue) => [
  { title: "Job", long: true, cell: (row) => html`<code>${row.job}</code>` },
  { title: "Payload", long: true, cell: (row) => html`<div><${Cut} text=${row.summary} />
    ${row.sweep && html`<a class="sweep" href=${link(["queues", queue], { sweep: row.sweep })}>sweep ${row.sweep}</a>`}</div>` },
  { title: "State", cell: (row) => html`<${State} name=${row.state} />` },
  { title: "Owner", extra: true, cell: (row) => html`<span class="word">${row.owner}</span>` },
  { title: "Error", long: true, cell: (row) => row.error && html`<${Cut} text=${row.error} />` },
  { title: "Ended", number: true, cell: (row) => html`<${Ago} time=${row.ended} />` },
];

function Scope({ failures }) {
  const gaps = gapsOf(failures).map((gap) => `, ${gap}`).join("");
  return html`<p class="strip quiet">These jobs have failed or timed out in ${PERIOD}${gaps}. The latest failure comes first.
    ${" "}The tabs "failed" and "timed out" also have the older ones.</p>`;
}

export function FailureList({ queue, selected, href }) {
  const empty = html`<${Empty} title="No recent failure was found.">Jobs that were run again or removed are not listed.<//>`;
  return html`<${List} path=${`queues/${queue}/failures`} label="Recent failures" noun="job" columns=${columnsOf(queue)}
    above=${(data) => data?.failures && html`<${Scope} failures=${data.failures} />`} ...${{ empty, selected, href }} />`;
}
