// Job queues and plain queues: the jobs by state, why one waits, its history, and what can be done.

import { html, useEffect, useState } from "../vendor/htm-preact.js";
import { change, useChanges, useData } from "../api.js";
import { count, date, duration, idOfText, needsOf, pairs, textOfId, userResources } from "../format.js";
import { Ago, ChangeButton, Command, Cut, Detail, Empty, Facts, List, Message, Search, Split, State, quoted, raftkv } from "../parts.js";
import { link, replace } from "../router.js";
import { FailureList, FailureScope, FailureTab, QueueFailures } from "./failures.js";
import { Sweep, SweepFilter } from "./sweep.js";

const wordsOf = (state) => (state === "other" ? "submitted or ended" : state.replaceAll("_", " "));

/** `counts`: null while the member counts them for the first time. */
const Counts = ({ counts }) =>
  html`<span class="counts">${counts == null ? "counting …" : Object.entries(counts).filter(([, number]) => number)
    .map(([state, number]) => html`<${State} name=${state}>${count(number)} ${wordsOf(state)}<//>`)}</span>`;

const QUEUES = [
  { title: "Name", long: true, cell: (row) => row.name },
  { title: "Kind", extra: true, cell: (row) => (row.kind === "jobs" ? "jobs" : "items") },
  { title: "Contents", cell: (row) => html`<${Counts} counts=${row.counts} />` },
  { title: "Recent failures", cell: (row) => html`<${QueueFailures} queue=${row} />` },
];

const STATES = {
  __proto__: null,
  jobs: ["submitted", "queued", "running", "succeeded", "failed", "cancelled", "timed_out"],
  queue: ["waiting", "running", "failed"],
};
const WAITING = ["submitted", "queued", "waiting"];
const SWEEPS_LINKED = 12;

/** Why a job waits, and what its last attempt has reported. */
const Situation = ({ row }) =>
  html`<div>${row.why}<${Cut} text=${row.error || (!row.why && row.progress)} /></div>`;

/** `toSweep(name)`: the link to the comparison of a sweep; null if the list has only the jobs of one sweep. */
const columnsOf = (kind, toSweep) => [
  { title: "Job", long: true, cell: (row) => html`<code>${row.job}</code>` },
  { title: "Payload", long: true, cell: (row) => html`<div><${Cut} text=${row.summary} />
    ${row.sweep && toSweep && html`<a class="sweep" href=${toSweep(row.sweep)}>sweep ${row.sweep}</a>`}</div>` },
  { title: "State", cell: (row) => html`<${State} name=${row.state} />` },
  { title: "Owner", extra: true, cell: (row) => html`<span class="word">${row.owner}</span>
    ${row.tenant !== row.owner && html`<small class="word">${row.tenant}</small>`}` },
  kind === "jobs" && { title: "Resources", extra: true, cell: (row) => html`<span class="word">${needsOf(row)}</span>` },
  { title: "Worker", extra: true, cell: (row) => html`<span class="word">${row.worker}</span>` },
  { title: kind === "jobs" ? "Reason or progress" : "Progress", long: true,
    cell: (row) => (row.why || row.error || row.progress) && html`<${Situation} row=${row} />` },
  { title: "Attempts", number: true, extra: true, cell: (row) => count(row.attempts) },
  { title: "Submitted", number: true, extra: true, cell: (row) => html`<${Ago} time=${row.submitted} />` },
].filter(Boolean);

const ACTIONS = {
  __proto__: null,
  cancel: ["Cancel job", "Cancel this job?", "If a worker runs it, the worker is told to stop.", "was cancelled", "danger"],
  retry: ["Run again", "Run this job again?", "It is queued, and its attempts are counted from 0.", "is queued again", ""],
  release: ["Unblock", "Unblock this job?", "It is queued now, whatever it waits for.", "is queued", ""],
};

export function Queues({ parts: [queue, job], query }) {
  useChanges("of=jobs");
  return queue ? html`<${Queue} key=${queue} ...${{ queue, job, query }} />` : html`<${All} query=${query} />`;
}

function All({ query: { search = "" } }) {
  const { data } = useData("queues?limit=2");
  const only = data?.items.length === 1 && !data.next && data.complete !== false ? data.items[0].id : null;
  useEffect(() => {
    if (only) replace(link(["queues", only]));
  }, [only]);
  const empty = search
    ? html`<${Empty} title="Nothing found.">No queue has "${search}" in its name.<//>`
    : html`<${Empty} title="There are no jobs." command=${raftkv("job submit 'echo hello'")}>
        This command submits the first one:<//>`;
  const find = (text) => replace(link(["queues"], { search: text }));
  return html`
    <h1>Jobs and queues</h1>
    <div class="list">
      <div class="tools"><${Search} label="Search queues" value=${search} onChange=${find} /></div>
      <${List} path="queues" query=${{ search, failures: "true" }} empty=${empty} noun="queue" label="Queues" columns=${QUEUES}
        version=${(row) => JSON.stringify(row.counts)} href=${(row) => link(["queues", row.id])} /></div>
    ${data?.items.length > 0 && html`<${FailureScope} />`}`;
}

/** `show` is "failures" for the recent failures, or "all" for the plain list of a sweep instead of its comparison. */
function Queue({ queue, job, query: { state = "", search = "", sweep = "", show = "", sort = "", order = "" } }) {
  const [kind, name] = textOfId(queue).split(/:(.*)/s);
  const { data: found } = useData(`queues/${queue}`);
  const view = { state, search, sweep, show, sort, order };
  const list = { queue, view, selected: job, href: (row) => link(["queues", queue, row.id], view) };
  const isComparison = sweep && !show && kind !== "queue";
  const detail = job && html`<${Detail} key=${job} path=${`queues/${queue}/jobs/${job}`} back=${link(["queues", queue], view)}
    title=${(data) => data.job} kind=${() => (kind === "queue" ? "Item" : "Job")} show=${Job} />`;
  return html`
    <h1><a href=${link(["queues"])}>Jobs and queues</a> <span aria-hidden="true">/</span> ${found?.name ?? name}</h1>
    ${found?.paused && html`<${Message} icon="clock" title="This queue is paused.">
      <p>Its jobs start after this command: <${Command} text=${raftkv(`job resume --queue ${quoted(found.name)}`)} /></p><//>`}
    ${found?.set_aside?.length > 0 && html`<${Message} title="Job after job has failed on ${found.set_aside.join(", ")}.">
      <p>Other machines get the jobs for a while. After a repair, run:
        <${Command} text=${raftkv(`job reinstate ${quoted(found.set_aside[0])} --queue ${quoted(found.name)}`)} /></p><//>`}
    <${Split} detail=${detail}>
      ${isComparison ? html`<${Sweep} key=${sweep} ...${list} />` : html`<${Jobs} kind=${kind} counts=${found?.counts} ...${list} />`}
    <//>`;
}

/** The jobs of a queue by state, or its recent failures. */
function Jobs({ kind, counts, ...list }) {
  const { queue, view, selected, href } = list;
  const { state, search, sweep } = view;
  const showsFailures = view.show === "failures";
  const linkWith = (changes) => link(["queues", queue], { ...view, show: sweep && "all", ...changes });
  const toSweep = sweep ? null : (one) => link(["queues", queue], { state, sweep: one });
  const find = (text) => replace(linkWith({ search: text }));
  const empty = state || search || sweep
    ? html`<${Empty} title="Nothing found.">No job ${sweep && "of this sweep "}has this state and text.<//>`
    : html`<${Empty} title="This queue is empty.">New jobs appear here at once.<//>`;
  return html`
    <div class="tools">
      <${Search} label="Search jobs" value=${search} onChange=${find} />
      ${sweep && html`<${SweepFilter} queue=${queue} view=${view} />`}
      <nav class="tabs" aria-label="States">
        <a href=${linkWith({ state: "" })} aria-current=${state || showsFailures ? null : "true"}>all</a>
        ${(STATES[kind] ?? []).map((one) => html`
          <a href=${linkWith({ state: one })} aria-current=${one === state ? "true" : null}>
            ${wordsOf(one)} ${!sweep && counts?.[one] > 0 && html`<b>${count(counts[one])}</b>`}</a>`)}
        ${kind === "jobs" && !sweep && html`<${FailureTab} queue=${queue} isCurrent=${showsFailures} />`}
      </nav>
    </div>
    ${showsFailures ? html`<${FailureList} ...${list} />` : html`
      <${List} path=${`queues/${queue}/jobs`} query=${{ state, search, sweep }} empty=${empty} noun=${kind === "queue" ? "item" : "job"}
        label="Jobs" columns=${columnsOf(kind, toSweep)} selected=${selected} href=${href}
        above=${(data) => toSweep && html`<${SweepLinks} rows=${data?.items ?? []} toSweep=${toSweep} />`}
        version=${(row) => `${row.state} ${row.attempts}`} />`}`;
}

/** Links to the comparisons of the first sweeps among these rows. */
function SweepLinks({ rows, toSweep }) {
  const sweeps = [...new Set(rows.map((row) => row.sweep).filter(Boolean))].slice(0, SWEEPS_LINKED);
  return sweeps.length > 0 && html`<nav class="strip sweeps" aria-label="Sweeps"><span class="quiet">Compare a sweep of this page:</span>
    ${sweeps.map((one) => html`<a href=${toSweep(one)}>${one}</a>`)}</nav>`;
}

const When = ({ time }) => html`${date(time)} (<${Ago} time=${time} />)`;

/** Links to the jobs that a job waits for. `path`: the route of that job. */
const JobLinks = ({ jobs, path }) =>
  jobs.map((job, index) => html`${index > 0 && ", "}${job.startsWith("label/") ? `the jobs with ${job.slice("label/".length)}`
    : html`<a href=${link(["queues", path.split("/")[1], idOfText(job)])}>${job}</a>`}`);

const Job = ({ data, path }) =>
  html`
    <p class="status"><${State} name=${data.state} />
      ${data.actions.filter((action) => ACTIONS[action]).map((action) => {
        const [label, question, explanation, done, kind] = ACTIONS[action];
        return html`<${ChangeButton} key=${action} ...${{ label, question, explanation, kind, path }}
          body=${{ action }} done=${`Job ${data.job} ${done}.`} />`;
      })}</p>
    ${data.why && html`<${Message} kind="info" icon="clock" title=${WAITING.includes(data.state) ? "Why it waits" : "What is next"}>
      <p>${data.why}</p><//>`}
    ${data.error && html`<${Message} kind="critical" icon="cross" title="Error"><pre>${data.error}</pre><//>`}
    <${Facts} entries=${[
      ["Waits for", data.waits_for?.length > 0 && html`<${JobLinks} jobs=${data.waits_for} path=${path} />`],
      ["Next run", data.next_run],
      ["Progress", data.progress !== data.why && data.progress],
      ["Owner", data.owner],
      ["Tenant", data.tenant !== data.owner && data.tenant],
      ["Class", data.priority_class],
      ["Worker", data.worker],
      ["Log", data.link && html`<${Address} text=${data.link} />`],
      ["Attempts", data.attempts_max ? `${count(data.attempts)} of ${count(data.attempts_max)}` : count(data.attempts)],
      ["Priority", data.priority ? count(data.priority) : null],
      ["Sweep", data.sweep && html`<a href=${link(["queues", path.split("/")[1]], { sweep: data.sweep })}>${data.sweep}</a>`],
      ["Labels", pairs(data.labels)],
      ["Resources", pairs(userResources(data.resources))],
      ["Used", data.why_unmeasured],
      ["Directory", data.directory],
      ["Workers needed", data.workers > 1 && count(data.workers)],
      ["Time limit", data.run_limit_s && duration(data.run_limit_s)],
      ["Submitted", data.submitted && html`<${When} time=${data.submitted} />`],
      ["Started", data.started && html`<${When} time=${data.started} />`],
      ["Ended", data.ended && html`<${When} time=${data.ended} />`],
      ["Last run", data.started && data.ended && duration(data.ended - data.started)],
    ]} />
    <h3>Payload</h3><pre tabindex="0">${data.payload || html`<em>empty</em>`}</pre>
    ${data.result && html`<h3>Result</h3><pre tabindex="0">${data.result}</pre>`}
    ${data.logs?.length > 0 && html`<h3>Output and use</h3>
      ${data.logs.map((log, number) => html`<${Output} key=${log.path} log=${log} uses=${data.uses?.[number] ?? []} path=${path} hasRanks=${data.workers > 1} />`)}`}
    ${data.history?.length > 0 && html`<h3>History</h3>
      <ol class="timeline">${data.history.map((entry) => html`<li>
        <${State} name=${entry.state} /><span>${[entry.user ? `${entry.who} (user ${entry.user})` : entry.who, entry.text].filter(Boolean).join(": ")}</span>
        <${Ago} time=${entry.time} /></li>`)}</ol>`}`;

const FOLLOW_MS = 2000;
const LETTERS_KEPT = 500_000;

/** Drops colours, and leaves the last state of each progress bar. */
const plain = (text) =>
  text.replace(/\x1b\[[0-9;?]*[A-Za-z]/g, "").split("\n").map((line) => line.split("\r").findLast(Boolean) ?? "").join("\n");

/** `{text, problem}` of a log, which grows while its job runs and the page is visible. Null until the first answer. */
function useLog(path, file, isWanted) {
  const [shown, setShown] = useState(null);
  useEffect(() => {
    if (!isWanted) return undefined;
    let [text, offset, timer, isCurrent] = ["", 0, null, true];
    const load = async () => {
      let piece = { is_growing: true };
      if (!document.hidden) {
        piece = await change(`${path}/log`, { path: file, offset })
          .catch((error) => ({ text: "", next: offset, problem: error.message, is_growing: error.status === 0 || error.status >= 500 }));
        const gap = piece.skipped_bytes ? `${text && "\n"}[${count(piece.skipped_bytes)} bytes are left out]\n` : "";
        [text, offset] = [(text + gap + piece.text).slice(-LETTERS_KEPT), piece.next];
        if (isCurrent) setShown({ text: plain(text), problem: piece.problem });
      }
      if (isCurrent && piece.is_growing) timer = setTimeout(load, FOLLOW_MS);
    };
    load();
    return () => {
      isCurrent = false;
      clearTimeout(timer);
      setShown(null);
    };
  }, [path, file, isWanted]);
  return shown;
}

/** Where the output of one attempt is, and what it has used. The output is fetched on request; until then, the last lines of a failure. */
function Output({ log, uses, path, hasRanks }) {
  const [isWanted, setWanted] = useState(false);
  const shown = useLog(path, log.path, isWanted);
  const text = shown?.text || log.last_lines;
  return html`
    <p class="log">Attempt ${log.attempt}${hasRanks && `, rank ${log.rank}`}: <code>${log.machine}:${log.path}</code>
      ${log.devices && ` (devices ${log.devices.join(", ")})`}
      ${log.problem && ` (output is missing: ${log.problem})`}</p>
    ${uses.length > 0 && html`<table class="uses" aria-label=${`Used by attempt ${log.attempt}`}>
      <thead><tr><th>Resource</th><th>Asked for</th><th>Used</th></tr></thead>
      <tbody>${uses.map((use) => html`<tr><td>${use.resource}</td><td>${use.asked ?? "none"}</td><td>${use.used}</td></tr>`)}</tbody>
    </table>`}
    <p><button type="button" onClick=${() => setWanted(!isWanted)}>${isWanted ? "Hide output" : "Show output"}</button></p>
    ${shown?.problem && html`<${Message} title=${shown.text ? "The output is not complete." : "The output cannot be fetched."}><p>${shown.problem}</p><//>`}
    ${text ? html`<pre tabindex="0">${text}</pre>` : shown && !shown.problem && html`<p class="quiet">There is no output.</p>`}`;
}

/** A worker's link. Only web addresses become one: others could run a script. */
const Address = ({ text }) =>
  /^https?:\/\//i.test(text) ? html`<a href=${text} target="_blank" rel="noreferrer noopener">${text}</a>` : text;
