// The last minutes of each member: a small chart for each figure, drawn by uPlot.

import { html, useEffect, useRef, useState } from "../vendor/htm-preact.js";
import { useData } from "../api.js";
import { UNKNOWN, count, milliseconds } from "../format.js";

const SECONDS = 900;
const HEIGHT_PX = 132;
const FIGURES = [
  ["writes", "Writes per second", (value) => (value == null ? UNKNOWN : count(Math.round(value)))],
  ["reads", "Reads per second", (value) => (value == null ? UNKNOWN : count(Math.round(value)))],
  ["write_ms", "Write latency, p99 in ms", milliseconds],
  ["fsync_ms", "Fsync, p99 in ms", milliseconds],
];
// Members differ in colour and in the dashes of their line.
const DASHES = [[], [6, 3], [2, 3], [10, 3, 2, 3], [1, 5]];
const COLORS = 5;
const dashOf = (number) => DASHES[(number + Math.floor(number / COLORS)) % DASHES.length];

export function Charts({ members }) {
  const { data } = useData(`charts?seconds=${SECONDS}`);
  if (!data) return null;
  const names = members.filter((name) => data.members[name]);
  if (names.length === 0) return null;
  return html`<section>
    <h2>Last 15 minutes</h2>
    <div class="charts">${FIGURES.map(([figure, title, format]) =>
      html`<${Chart} key=${figure} ...${{ figure, title, format, names, data }} />`)}</div>
  </section>`;
}

function Chart({ figure, title, format, names, data }) {
  const place = useRef(null);
  const chart = useRef(null);
  const [index, setIndex] = useState(null);
  const series = names.map((name) => data.members[name][figure] ?? []);
  const length = Math.max(2, ...series.map((values) => values.length));
  const times = Array.from({ length }, (_, step) => data.end - (length - 1 - step) * data.step_s);
  const padded = series.map((values) => [...Array(length - values.length).fill(null), ...values]);
  const shape = names.join("\n");

  useEffect(() => {
    const draw = () => {
      chart.current?.destroy();
      const style = getComputedStyle(place.current);
      // A canvas needs colours that are computed already, as those of the legend are.
      const lines = place.current.parentElement.querySelectorAll(".legend svg");
      const axis = {
        stroke: style.color, grid: { stroke: style.borderColor, width: 1 }, ticks: { show: false },
        font: `11px ${style.fontFamily}`,
      };
      chart.current = new window.uPlot({
        width: place.current.clientWidth, height: HEIGHT_PX, legend: { show: false },
        cursor: { y: false, drag: { x: false }, points: { size: 5 }, sync: { key: "charts" } },
        scales: { y: { range: (_, low, high) => [0, Math.max(high * 1.1, 1)] } },
        axes: [
          { ...axis, space: 70, size: 22, grid: { show: false }, values: (_, ticks) => ticks.map(clock) },
          { ...axis, space: 24, size: 44, values: (_, ticks) => ticks.map((tick) => count(tick)) },
        ],
        series: [{}, ...names.map((name, number) => ({
          label: name, stroke: getComputedStyle(lines[number]).stroke, width: 1.5,
          dash: dashOf(number), points: { show: false, filter: lonely, size: 4 },
        }))],
        hooks: { setCursor: [(self) => setIndex(self.cursor.idx ?? null)] },
      }, [times, ...padded], place.current);
    };
    draw();
    const resize = new ResizeObserver(() =>
      chart.current.setSize({ width: place.current.clientWidth, height: HEIGHT_PX }));
    resize.observe(place.current);
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    scheme.addEventListener("change", draw);
    return () => {
      resize.disconnect();
      scheme.removeEventListener("change", draw);
      chart.current.destroy();
      chart.current = null;
    };
  }, [shape]);
  useEffect(() => chart.current?.setData([times, ...padded]), [data]);

  const shown = index ?? length - 1;
  const figures = names.map((name, number) => `${name} ${format(padded[number][shown])}`);
  return html`<figure>
    <figcaption>${title}<span>${index == null ? "now" : clock(times[shown])}</span></figcaption>
    <ul class="legend">${names.map((name, number) => html`<li>
      <svg viewBox="0 0 18 4" aria-hidden="true" class="series-${number % COLORS}">
        <path d="M0 2h18" stroke-dasharray=${dashOf(number).join(" ")} /></svg>
      ${name} <b>${format(padded[number][shown])}</b></li>`)}</ul>
    <div class="plot" ref=${place} role="img" aria-label=${`${title}: ${figures.join(", ")}`}></div>
  </figure>`;
}

/** The values between two unknown ones, of which a line shows nothing. */
const lonely = (chart, series) =>
  chart.data[series].flatMap((value, index, all) => (value != null && all[index - 1] == null && all[index + 1] == null ? [index] : []));

const clock = (time) => new Date(time * 1000).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
