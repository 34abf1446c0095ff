// Runs of training jobs: their current round, and which ranks are present or missing.

import { html } from "../vendor/htm-preact.js";
import { useChanges } from "../api.js";
import { UNKNOWN, count, counted } from "../format.js";
import { Ago, Detail, Empty, Facts, List, Message, Split, State, Table, endpoint } from "../parts.js";
import { link } from "../router.js";

const RANKS_LISTED = 8;

/** "rank 1"; "1 node" for one that has not come yet; empty if all are there. */
function missingText({ ranks_missing: ranks, others_missing: others }) {
  const listed = ranks.slice(0, RANKS_LISTED).join(", ");
  const more = ranks.length - RANKS_LISTED;
  return [
    ranks.length > 0 && `${ranks.length === 1 ? "rank" : "ranks"} ${listed}${more > 0 ? ` and ${count(more)} more` : ""}`,
    others > 0 && counted(others, "node"),
  ].filter(Boolean).join(" and ");
}

/** The nodes of a run. A store does not know its participants. */
function nodesText({ nodes, nodes_min, nodes_max }) {
  if (!nodes_max) return UNKNOWN;
  return nodes < nodes_min ? `${count(nodes)} of ${count(nodes_min)}` : count(nodes);
}

const sizeText = ({ nodes_min, nodes_max }) =>
  nodes_max ? `${nodes_min === nodes_max ? "" : `${count(nodes_min)} to `}${count(nodes_max)} nodes` : null;

function Missing({ row }) {
  if (!row.nodes_max) return UNKNOWN;
  const text = missingText(row);
  return text ? html`<${State} name="missing">${text}<//>` : html`<span class="quiet">none</span>`;
}

const COLUMNS = [
  { title: "Run", long: true, cell: (row) => row.run },
  { title: "State", cell: (row) => html`<${State} name=${row.state} />` },
  { title: "Missing", cell: (row) => html`<${Missing} row=${row} />` },
  { title: "Nodes", number: true, cell: nodesText },
  { title: "Round", number: true, cell: (row) => count(row.round) },
  { title: "Since", number: true, extra: true, cell: (row) => html`<${Ago} time=${row.since} />` },
];

const NODES = [
  { title: "Rank", cell: (row) => row.ranks.join(", ") || UNKNOWN },
  { title: "Node", long: true, cell: (row) => row.host || "has not come yet" },
  { title: "State", cell: (row) => html`<${State} name=${row.state} />` },
];

export function Training({ parts: [selected] }) {
  useChanges("of=training");
  const command = `torchrun --rdzv-backend=raftkv --rdzv-endpoint=${endpoint()} --rdzv-id=first --nnodes=1:3 train.py`;
  const empty = html`<${Empty} title="No training job has used this cluster for its rendezvous." command=${command}>Each node of a job starts this command:<//>`;
  const detail = selected && html`<${Detail} key=${selected} path=${`runs/${selected}`} back=${link(["training"])}
    title=${(data) => data.run} kind=${() => "Run"} show=${Run} />`;
  return html`
    <h1>Training</h1>
    <${Split} detail=${detail}>
      <${List} path="runs" empty=${empty} noun="run" label="Runs" columns=${COLUMNS} selected=${selected}
        version=${(row) => `${row.state} ${row.round} ${missingText(row)}`} href=${(row) => link(["training", row.id])} />
    <//>`;
}

/** The missing ones first, however many there are. */
const byState = (nodes) => [...nodes].sort((one, other) => (other.state === "missing") - (one.state === "missing"));

function Run({ data }) {
  const missing = missingText(data);
  return html`
    <p class="status"><${State} name=${data.state} /></p>
    ${missing && html`<${Message} kind="critical" title=${`Missing: ${missing}`}>
      <p>${data.ranks_missing.length ? "Run the same training command again on each missing node." : "Run the same training command on each missing node."}
        ${data.state === "waiting" ? data.nodes > 0 && " The other nodes wait until then." : data.nodes_min < data.nodes_max && " The other nodes continue if enough of them are left."}</p><//>`}
    <${Facts} entries=${[
      ["Nodes", data.nodes_max ? count(data.nodes) : null],
      ["Size", sizeText(data)],
      ["Since", data.since && html`<${Ago} time=${data.since} />`],
    ]} />
    ${data.kind === "store" && html`<p class="quiet">This run uses raftkv only as a store, so its nodes are not known.</p>`}
    ${data.rounds.filter((round) => round.reason || round.nodes.length).map((round) => html`<section key=${round.round}>
      <h3>${data.kind === "torchft" ? "Quorum" : "Round"} ${count(round.round)}</h3>
      ${round.reason && html`<p>${data.kind === "torchft" ? "Waiting" : "Cause"}: ${round.reason}</p>`}
      ${round.nodes.length > 0 && html`<${Table} label=${`Round ${round.round}`} columns=${NODES} rows=${byState(round.nodes)}
        id=${(row) => `${row.host} ${row.ranks}`} />`}
    </section>`)}`;
}
