// Who leads, what is wrong and how to repair it, and the members.

import { html } from "../vendor/htm-preact.js";
import { useShared } from "../api.js";
import { UNKNOWN, count, duration, milliseconds, size } from "../format.js";
import { Command, Failure, Icon, Loading, Message, Meter, State, Table, raftkv } from "../parts.js";
import { Charts } from "./charts.js";
import { Usage } from "./usage.js";

const COLUMNS = [
  { title: "Member", cell: (member) => html`<b>${member.name}</b>${member.this && html` <small class="tag">here</small>`}` },
  { title: "Role", cell: (member) => html`<${Role} member=${member} />` },
  { title: "Client address", extra: true, cell: (member) => (member.client_addresses ?? []).join(", ") || UNKNOWN },
  { title: "Behind", number: true, cell: (member) => (member.lag_entries === 0 ? "0" : count(member.lag_entries)) },
  { title: "Fsync p99", number: true, cell: (member) => milliseconds(member.fsync_p99_ms) },
  { title: "Clients", number: true, cell: (member) => count(member.clients) },
  { title: "Data", cell: (member) => html`<${Data} member=${member} />` },
  { title: "Disk free", number: true, cell: (member) => size(member.disk_free_bytes) },
  { title: "Version", extra: true, cell: (member) => member.version ?? UNKNOWN },
];

function Role({ member: { role, last_contact_s } }) {
  const isLost = role === "unreachable" && last_contact_s != null;
  return html`<${State} name=${role}>${isLost ? `${role}, ${duration(last_contact_s)}` : role}<//>`;
}

function Data({ member }) {
  if (member.data_bytes == null || !member.data_bytes_max) return size(member.data_bytes);
  return html`<span title=${`${size(member.data_bytes)} of ${size(member.data_bytes_max)}`}>
    <${Meter} used=${member.data_bytes} capacity=${member.data_bytes_max} text=${size(member.data_bytes)} /></span>`;
}

export function Cluster() {
  const { cluster, clusterError } = useShared();
  if (!cluster) return html`<h1>Cluster</h1>${clusterError ? html`<${Failure} error=${clusterError} />` : html`<${Loading} />`}`;
  const { members, problems } = cluster;
  const answering = members.filter((member) => member.role !== "unreachable").length;
  return html`
    <h1>Cluster</h1>
    <dl class="headline">
      <div><dt>Leader</dt><dd>${cluster.leader ? html`<${Icon} name="star" />${cluster.leader}` : "none"}</dd></div>
      <div><dt>Members that answer</dt><dd>${answering} of ${members.length}</dd></div>
      <div><dt>Revision</dt><dd>${count(cluster.revision)}</dd></div>
      <div><dt>Term</dt><dd>${count(cluster.term)}</dd></div>
    </dl>
    <section aria-label="Problems">
      ${problems.length === 0
        ? html`<p class="fine"><${Icon} name="check" />Everything works.</p>`
        : problems.map((problem) => html`<${Problem} problem=${problem} />`)}
    </section>
    <section class="list">
      <h2>Members</h2>
      <${Table} label="Members" columns=${COLUMNS} rows=${members} />
    </section>
    <${Charts} members=${members.map((member) => member.name)} />
    <${Usage} />`;
}

/** Commands are written for the default address. Those for a data directory or for certificates take none. */
const commandHere = (text) =>
  /^raftkv (?!cert )/.test(text) && !text.includes("--data-dir") ? raftkv(text.slice("raftkv ".length)) : text;

/** Text with its commands, which stand between backticks, as such. */
const withCommands = (text) => text.split("`").map((part, index) => (index % 2 ? html`<${Command} text=${commandHere(part)} />` : part));

const Problem = ({ problem }) =>
  html`<${Message} kind=${problem.severity} title=${problem.title}>
    ${problem.text && html`<p>${withCommands(problem.text)}</p>`}
    ${problem.command && html`<${Command} text=${commandHere(problem.command)} />`}
  <//>`;
