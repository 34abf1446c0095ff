// Who has held how much: a ranking of the tenants, a chart of the days, and a ranking by what they have left unused.

import { html } from "../vendor/htm-preact.js";
import { useData } from "../api.js";
import { Empty, Failure, Loading, Meter, Table, raftkv } from "../parts.js";
import { link } from "../router.js";

const PERIODS = ["7", "30", "90"];
const GROUPINGS = ["tenant", "owner"];
const DAY_MS = 86_400_000;
const HOUR_S = 3600;
const NAMED = 4; // so many tenants have a colour of their own, and the next colour is that of all others
const COLUMNS_MAX = 6;
const CHART_HEIGHT = 100;

const MEANINGS = {
  gpu: "A GPU counts as used while any kernel runs on it.",
  cpu: "Cores count as used with their CPU time.",
  mem_gb: "Memory counts as used up to an attempt's peak.",
};

const large = new Intl.NumberFormat([], { maximumFractionDigits: 1 });
const small = new Intl.NumberFormat([], { maximumSignificantDigits: 2 });
const hours = (seconds = 0) => (seconds >= HOUR_S ? large : small).format(seconds / HOUR_S);
const percent = (share) => (share > 0 && share < 0.005 ? "<1%" : `${Math.round(100 * share)}%`);
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const nameOf = (tenant) => tenant || "(none)";
const used = (row, resource) => (Object.hasOwn(row.seconds, resource) ? row.seconds[resource] : 0);

export function Tenants({ query }) {
  const days = PERIODS.includes(query.days) ? query.days : PERIODS[0];
  const by = GROUPINGS.includes(query.by) ? query.by : GROUPINGS[0];
  const { data, error } = useData(`job-usage?days=${days}&by=${by}`);
  const resource = data?.resources.includes(query.resource) ? query.resource : data?.resources[0];
  const tabs = (label, name, values, current, text) => html`<nav class="tabs" aria-label=${label}>${values.map((value) =>
    html`<a href=${link(["usage"], { ...query, [name]: value })} aria-current=${value === current ? "true" : null}>${text(value)}</a>`)}</nav>`;
  return html`
    <h1>Usage</h1>
    <div class="choices">
      ${tabs("Period", "days", PERIODS, days, (value) => `${value} days`)}
      ${tabs("Rows", "by", GROUPINGS, by, (value) => `by ${value}`)}
      ${resource && tabs("Resource", "resource", data.resources, resource, String)}
    </div>
    ${error && html`<${Failure} error=${error} />`}
    ${resource ? html`<${Report} by=${by} data=${data} resource=${resource} />`
      : data?.complete ? html`<${Empty} title="Nothing was counted in these days." command=${raftkv("usage --since 365d")}>
          An attempt counts when it has ended, if its job names resources or is run by <code>raftkv job work</code>.
          This command looks further back:<//>`
      : !error && html`<${Loading} />`}`;
}

function Report({ by, data, resource }) {
  const ranking = data.tenants.toSorted((one, other) => used(other, resource) - used(one, resource))
    .map((row, index) => ({ ...row, rank: index + 1 }));
  const total = sum(ranking.map((row) => used(row, resource))) || 1;
  const resources = [resource, ...data.resources.filter((name) => name !== resource)].slice(0, COLUMNS_MAX);
  const share = (row) => html`<${Meter} used=${used(row, resource)} capacity=${total}
    text=${`${Math.round((100 * used(row, resource)) / total)}%`} />`;
  const columns = [
    { title: by === "owner" ? "Owner" : "Tenant", long: true, cell: (row) => `${row.rank}. ${nameOf(row.tenant)}` },
    { title: `Share of ${resource}`, cell: share },
    ...resources.map((name) => ({ title: `${name} hours`, number: true, cell: (row) => hours(used(row, name)) })),
  ];
  return html`
    <${Days} data=${data} resource=${resource} ranking=${ranking.filter((row) => used(row, resource))} />
    <section class="list"><${Table} label="Ranking" columns=${columns} rows=${ranking} id=${(row) => `:${row.tenant}`} /></section>
    <p class="quiet">Each attempt that has ended counts as amount × hours × workers. For example, 8 GPUs for 2 hours are 16 GPU hours.
      ${!data.complete && " The member is still looking for queues."}</p>
    ${Object.hasOwn(data.unused ?? {}, resource) && html`<${Unused} by=${by} rows=${data.unused[resource]} resource=${resource} />`}`;
}

/** The member has sorted the rows. Those of which nothing was measured come last, and get no rank. */
function Unused({ by, rows, resource }) {
  const isKnown = (row) => row.unused_seconds !== null;
  const unknown = html`<span class="quiet">unknown</span>`;
  const share = (row) => html`<${Meter} used=${row.unused_seconds} capacity=${row.measured_seconds}
    text=${percent(row.unused_seconds / row.measured_seconds)} />`;
  const columns = [
    { title: by === "owner" ? "Owner" : "Tenant", long: true, cell: (row) => (isKnown(row) ? `${row.rank}. ` : "") + nameOf(row.tenant) },
    { title: `Unused ${resource} hours`, number: true, cell: (row) => (isKnown(row) ? hours(row.unused_seconds) : unknown) },
    { title: "Unused share", cell: (row) => (isKnown(row) ? share(row) : unknown) },
    { title: `${resource} hours`, number: true, cell: (row) => hours(row.seconds) },
    { title: "Measured share", number: true, cell: (row) => (isKnown(row) ? percent(row.measured_seconds / row.seconds) : "none") },
  ];
  return html`
    <section class="list unused">
      <h2>Asked for and not used</h2>
      <${Table} label="Unused" columns=${columns} rows=${rows.map((row, index) => ({ ...row, rank: index + 1 }))} id=${(row) => `:${row.tenant}`} />
    </section>
    <p class="quiet">Only <code>raftkv job work</code> measures its attempts, so the unused hours and their share refer to the
      measured part. ${MEANINGS[resource]}</p>`;
}

/** A bar for each day, with a part for each of the first tenants. */
function Days({ data, resource, ranking }) {
  const named = ranking.slice(0, NAMED).map((row) => row.tenant);
  const names = [...named.map(nameOf), ...(ranking.length > NAMED ? ["all others"] : [])];
  const days = new Map();
  for (let time = Date.parse(data.since); time <= Date.parse(data.until); time += DAY_MS) {
    days.set(new Date(time).toISOString().slice(0, 10), names.map(() => 0));
  }
  for (const row of data.days.filter((each) => used(each, resource))) {
    days.get(row.day)[named.includes(row.tenant) ? named.indexOf(row.tenant) : NAMED] += used(row, resource);
  }
  const most = Math.max(...[...days.values()].map(sum)) || 1;
  const height = (seconds) => (CHART_HEIGHT * seconds) / most;
  const title = `${resource} hours by day (UTC)`;
  const totals = [...days].map(([day, parts]) => `${day} ${hours(sum(parts))}`);
  return html`<section class="charts days"><figure>
    <figcaption>${title}<span>highest: ${hours(most)}</span></figcaption>
    <ul class="legend">${names.map((name, number) => html`<li>
      <svg viewBox="0 0 18 4" aria-hidden="true" class="part-${number}"><rect width="18" height="4" /></svg>${name}</li>`)}</ul>
    <svg class="plot" viewBox="0 0 ${days.size} ${CHART_HEIGHT}" preserveAspectRatio="none" role="img"
      aria-label=${`${title}: ${totals.join(", ")}`}>
      ${[...days].flatMap(([day, parts], place) => parts.map((seconds, number) => seconds > 0 && html`
        <rect class="part-${number}" x=${place + 0.1} width="0.8" height=${height(seconds)}
          y=${CHART_HEIGHT - height(sum(parts.slice(0, number + 1)))}>
          <title>${day}, ${names[number]}: ${hours(seconds)}</title></rect>`))}
    </svg>
    <p class="ends"><span>${data.since}</span><span>${data.until}</span></p>
  </figure></section>`;
}
