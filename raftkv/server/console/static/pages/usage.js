// Which prefixes use the space of the store, and who writes the most.

import { html } from "../vendor/htm-preact.js";
import { useData } from "../api.js";
import { count, duration, size } from "../format.js";
import { Table } from "../parts.js";

const PREFIXES = [
  { title: "Prefix", long: true, cell: (row) => (row.prefix === null ? html`<i>all others</i>` : html`<code>${row.prefix}</code>`) },
  { title: "Keys", number: true, cell: (row) => count(row.keys) },
  { title: "Size", number: true, cell: (row) => size(row.live_bytes) },
  { title: "History", number: true, cell: (row) => size(row.history_bytes) },
];

const WRITERS = [
  { title: "Writer", long: true, cell: (row) => (row.user === null ? row.address : `${row.user} (${row.address})`) },
  { title: "Writes per second", number: true, cell: (row) => (row.writes_per_s < 10 ? row.writes_per_s.toFixed(2) : count(Math.round(row.writes_per_s))) },
  { title: "Data per second", number: true, cell: (row) => size(Math.round(row.bytes_per_s)) },
];

export function Usage() {
  const { data } = useData("usage");
  if (!data) return null;
  const note = !data.is_complete ? "still counting" : data.age_s >= 60 ? `counted ${duration(data.age_s)} ago` : "";
  return html`
    ${data.prefixes.length > 0 && html`<section class="list">
      <h2>${data.is_restricted ? "Space of your prefixes" : "Space by prefix"} ${note && html`<small class="tag">${note}</small>`}</h2>
      <${Table} label="Space by prefix" columns=${PREFIXES} rows=${data.prefixes} id=${(row) => row.prefix ?? ""} />
    </section>`}
    ${data.writers.length > 0 && html`<section class="list">
      <h2>${data.is_restricted ? "Your writes" : "Writers"} of the last minutes</h2>
      <${Table} label="Writers" columns=${WRITERS} rows=${data.writers} id=${(row) => `${row.user} ${row.address}`} />
    </section>`}`;
}
