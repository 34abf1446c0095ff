// What several pages are made of: tables, details, badges, times, messages.

import { html, useEffect, useRef, useState } from "./vendor/htm-preact.js";
import { change, refresh, share, shared, useData, useShared } from "./api.js";
import { UNKNOWN, count, counted, date, duration } from "./format.js";
import { go, parameters } from "./router.js";

const ROWS = 100;
const CLOCK_MS = 1000;
const INCOMPLETE_MS = 1000;
const TYPING_PAUSE_MS = 200;

const SHAPES = {
  check: "M3 8.5 6.5 12 13 4.5",
  cross: "M4 4l8 8M12 4l-8 8",
  dot: "M8 5.5a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5z",
  ring: "M8 3.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9z",
  star: "M8 2.2l1.8 3.7 4 .6-2.9 2.8.7 4L8 11.4l-3.6 1.9.7-4L2.2 6.5l4-.6z",
  clock: "M8 2.5a5.5 5.5 0 1 0 0 11 5.5 5.5 0 0 0 0-11zM8 5v3.2l2 1.3",
  play: "M5 3.5v9l7.5-4.5z",
  stop: "M8 2.5a5.5 5.5 0 1 0 0 11 5.5 5.5 0 0 0 0-11zM4.2 4.2l7.6 7.6",
  warning: "M8 2.5 14.2 13H1.8zM8 6.5v3M8 11.2v.1",
  folder: "M2 4.5h4l1.5 1.5H14v6.5H2z",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM10.3 10.3 14 14",
  cluster: "M8 2a2 2 0 1 0 0 4 2 2 0 0 0 0-4zM3.5 10a2 2 0 1 0 0 4 2 2 0 0 0 0-4zM12.5 10a2 2 0 1 0 0 4 2 2 0 0 0 0-4zM7 6l-2.5 4M9 6l2.5 4M5.5 12h5",
  keys: "M5.5 5.2a2.8 2.8 0 1 0 0 5.6 2.8 2.8 0 0 0 0-5.6zM8.3 8h6v2.5M11.5 8v2",
  locks: "M3.5 7.5h9v6h-9zM5.5 7.5V5a2.5 2.5 0 0 1 5 0v2.5",
  queues: "M2.5 4h11M2.5 8h11M2.5 12h7",
  workers: "M2.5 3h11v4h-11zM2.5 9h11v4h-11zM5 5h.1M5 11h.1",
  pools: "M2.5 13.5v-6h3v6zM6.5 13.5v-11h3v11zM10.5 13.5V9h3v4.5z",
  usage: "M8 2.5a5.5 5.5 0 1 0 0 11 5.5 5.5 0 0 0 0-11zM8 2.5V8l4.5 3.1",
  training: "M8 2.5a5.5 5.5 0 1 0 5.5 5.5M8 5.5A2.5 2.5 0 1 0 10.5 8M8 8l5-5",
  celery: "M2.5 4h11v8.5h-11zM2.5 4.5 8 9l5.5-4.5",
  back: "M9.5 3.5 5 8l4.5 4.5",
  next: "M6.5 3.5 11 8l-4.5 4.5",
  ascending: "M8 13V3M4 7l4-4 4 4",
  descending: "M8 3v10M4 9l4 4 4-4",
  copy: "M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3",
};

export const Icon = ({ name }) =>
  html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${SHAPES[name]} /></svg>`;

const LOOKS = {
  __proto__: null,
  leader: ["star", "strong"],
  follower: ["ring", "quiet"],
  learner: ["clock", "quiet"],
  candidate: ["clock", "warning"],
  unreachable: ["cross", "critical"],
  succeeded: ["check", "good"],
  running: ["play", "strong"],
  queued: ["clock", "quiet"],
  submitted: ["clock", "quiet"],
  present: ["check", "good"],
  missing: ["warning", "critical"],
  spare: ["ring", "quiet"],
  stopping: ["clock", "warning"],
  leaving: ["clock", "warning"],
  finished: ["check", "quiet"],
  waiting: ["clock", "warning"],
  failed: ["cross", "critical"],
  timed_out: ["cross", "critical"],
  cancelled: ["stop", "quiet"],
  closed: ["stop", "quiet"],
  gone: ["stop", "quiet"],
  ended: ["check", "quiet"],
  open: ["play", "strong"],
  busy: ["play", "strong"],
  idle: ["ring", "quiet"],
  draining: ["clock", "warning"],
  drained: ["stop", "warning"],
  not_answering: ["warning", "critical"],
  partly_drained: ["stop", "warning"],
  set_aside: ["warning", "critical"],
  critical: ["warning", "critical"],
  warning: ["warning", "warning"],
};

/** A state as a word with a shape; the colour only repeats them. */
export function State({ name, children }) {
  const [shape, look] = LOOKS[name] ?? ["dot", "quiet"];
  return html`<span class="state ${look}"><${Icon} name=${shape} />${children ?? String(name).replaceAll("_", " ")}</span>`;
}

/** A text of at most two lines. */
export const Cut = ({ text }) => text && html`<span class="cut">${text}</span>`;

// Times.

const clocks = new Set();
setInterval(() => document.hidden || clocks.forEach((tick) => tick(Date.now())), CLOCK_MS);

function useNow() {
  const [now, setNow] = useState(Date.now());
  useEffect(() => {
    clocks.add(setNow);
    return () => clocks.delete(setNow);
  }, []);
  return (now + shared.ahead_ms) / 1000;
}

/** How long ago a time was, or how long it is until then; the date is in the title. */
export function Ago({ time, plain }) {
  const now = useNow();
  if (time == null) return html`<span title="Longer than any member has been running">${UNKNOWN}</span>`;
  const seconds = now - time;
  const text = seconds < -1 ? `in ${duration(-seconds)}` : `${duration(seconds)}${plain ? "" : " ago"}`;
  return html`<time datetime=${new Date(time * 1000).toISOString()} title=${date(time)}>${text}</time>`;
}

// Messages.

/** `kind`: warning, critical or info. */
export const Message = ({ kind = "warning", icon = "warning", title, children }) =>
  html`<div class="message ${kind}"><${Icon} name=${icon} /><div><strong>${title}</strong> ${children}</div></div>`;

export function Failure({ error }) {
  if (!error || error.status === 401) return null;
  if (error.status === 403) {
    return html`<${Message} title="You may not see this.">An administrator can grant your user a role that may read it.<//>`;
  }
  if (error.status === 404) return html`<${Message} title="This does not exist any more.">${error.message}<//>`;
  return html`<${Message} kind="critical" title="This cannot be shown.">${error.message}<//>`;
}

/** A command to copy. Copies by selecting, which browsers also allow on pages without TLS. */
export function Command({ text }) {
  const code = useRef(null);
  const [isCopied, setCopied] = useState(false);
  const copy = () => {
    getSelection().selectAllChildren(code.current);
    setCopied(document.execCommand("copy"));
    setTimeout(() => setCopied(false), 2000);
  };
  return html`<span class="command">
    <code ref=${code}>${text}</code>
    <button type="button" onClick=${copy} aria-label="Copy the command" title="Copy">
      <${Icon} name=${isCopied ? "check" : "copy"} />
    </button>
  </span>`;
}

/** HOST:PORT at which programs reach this member. */
export function endpoint() {
  const isDirect = location.port && /^\/(console)?$/.test(location.pathname);
  // The address of a reverse proxy serves browsers only.
  const own = isDirect ? null : shared.cluster?.members.find((member) => member.this);
  return own?.client_addresses[0] ?? location.host;
}

/** A word for the shell. */
export const quoted = (text) => (/^[\w./:@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** A command line for this cluster. */
export function raftkv(words) {
  const address = `${shared.session?.tls ? "https://" : ""}${endpoint()}`;
  return `raftkv ${address === "127.0.0.1:2379" ? "" : `--endpoints ${address} `}${words}`;
}

/** What a page shows before there is anything, with the command that creates the first one. */
export const Empty = ({ title, children, command }) =>
  html`<div class="empty"><strong>${title}</strong>
    ${shared.session?.user && html`<p>You see only what your roles may read.</p>`}
    <p>${children}</p>${command && html`<${Command} text=${command} />`}</div>`;

// Lists.

/**
 * A table whose rows lead to their details. Narrow ones become cards.
 *
 * `columns`: {title, cell(row), number: aligned to the right, extra: left out where there is little room}. `href(row)`:
 * where a row leads. `version(row)`: a row with another one than before is highlighted. A column with `sort`, which is
 * {href, order}, has a link that sorts by it. `order` is "ascending" or "descending" if the rows are sorted by it now.
 */
export function Table({ label, columns, rows, id = (row) => row.id, href, selected, version }) {
  return html`<table aria-label=${label} class=${columns.some((column) => column.sort) ? "sortable" : null}>
    <thead><tr>
      ${columns.map((column) => html`<th scope="col" class=${classOf(column)} aria-sort=${column.sort?.order}>
        ${column.sort ? html`<${SortLink} title=${column.title} ...${column.sort} />` : column.title}</th>`)}
    </tr></thead>
    <tbody>
      ${rows.map((row) => html`
        <${Row} key=${id(row)} ...${{ row, columns, href, version }} isSelected=${selected === id(row)} />`)}
    </tbody>
  </table>`;
}

const SortLink = ({ title, href, order }) =>
  html`<a href=${href} title="Sort by this column">${title}<${Icon} name=${order ?? "ascending"} /></a>`;

const classOf = ({ number, extra, long }) => [number && "number", extra && "extra", long && "long"].filter(Boolean).join(" ");

function Row({ row, columns, href, version, isSelected }) {
  const line = useRef(null);
  const seen = useRef(version?.(row));
  const current = version?.(row);
  useEffect(() => {
    if (seen.current === current) return;
    seen.current = current;
    if (matchMedia("(prefers-reduced-motion: reduce)").matches) return;
    line.current.animate([{ backgroundColor: "var(--changed)" }, { backgroundColor: "transparent" }], 1600);
  }, [current]);
  const target = href?.(row);
  return html`<tr ref=${line} class=${target ? "link" : ""} aria-current=${isSelected ? "true" : null}>
    ${columns.map((column, index) => {
      const cell = column.cell(row);
      const content = index === 0 && target ? html`<a href=${target}>${cell}</a>` : cell;
      return html`<td class=${`${classOf(column)} ${cell === UNKNOWN ? "unknown" : ""}`} data-title=${column.title}>${content}</td>`;
    })}
  </tr>`;
}

/**
 * A list from a route, with what to show while it is empty, and its pages. `above(data)`: what stands above the rows,
 * also while there are none. Its `data` is undefined until the route has answered.
 */
export function List({ path, query = {}, above, empty, noun, nouns, ...table }) {
  // The `after` of each page up to the current one; another search begins at the first page.
  const search = `${path}${parameters(query)}`;
  const [place, setPlace] = useState({ search, pages: [""] });
  const pages = place.search === search ? place.pages : [""];
  const { data, error, isOld } = useData(`${path}${parameters({ ...query, limit: ROWS, after: pages[pages.length - 1] })}`);
  const next = data?.next;
  const isSearching = !isOld && data?.items.length === 0 && Boolean(next);
  useEffect(() => {
    // The member looked through a part of the list and found nothing there.
    if (isSearching) setPlace({ search, pages: [...pages.slice(0, -1), next] });
  }, [isSearching, next]);
  useEffect(() => {
    if (data?.complete !== false) return undefined;
    const timer = setTimeout(refresh, INCOMPLETE_MS);
    return () => clearTimeout(timer);
  }, [data]);
  const below = (content) => html`${above?.(data)}${content}`;
  if (error) return below(html`<${Failure} error=${error} />`);
  if (!data || isSearching) return below(html`<${Loading} />`);
  if (data.items.length === 0 && pages.length === 1) return below(data.complete === false ? html`<${Loading} />` : empty);
  const showPage = (to) => {
    setPlace({ search, pages: to });
    document.querySelector("main").scrollIntoView();
  };
  const isWhole = pages.length === 1 && !next;
  const isGrowing = data.complete === false ? ". Looking for more …" : "";
  const total = data.total == null ? "" : `, ${count(data.total)} in all`;
  return below(html`<${Table} rows=${data.items} ...${table} />
    <nav class="pages" aria-label="Pages">
      <span>${isWhole ? counted(data.items.length, noun, nouns) : `Page ${pages.length}${total}`}${isGrowing}</span>
      ${!isWhole && html`
        <button type="button" disabled=${pages.length === 1} onClick=${() => showPage(pages.slice(0, -1))}>
          <${Icon} name="back" />Previous</button>
        <button type="button" disabled=${!next || isOld} onClick=${() => showPage([...pages, next])}>
          Next<${Icon} name="next" /></button>`}
    </nav>`);
}

export const Loading = () => html`<p class="loading" role="status">Loading …</p>`;

/** A search field. The key / moves to it, Escape empties it. */
export function Search({ label, value, onChange, placeholder = label }) {
  const [text, setText] = useState(value);
  const sent = useRef(value);
  const timer = useRef(null);
  useEffect(() => {
    if (value === sent.current) return;
    sent.current = value;
    setText(value);
  }, [value]);
  useEffect(() => () => clearTimeout(timer.current), []);
  const change = (next) => {
    setText(next);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => {
      sent.current = next;
      onChange(next);
    }, TYPING_PAUSE_MS);
  };
  return html`<label class="search"><${Icon} name="search" /><span class="unseen">${label}</span>
    <input type="search" value=${text} placeholder=${placeholder} autocomplete="off" spellcheck=${false}
      onInput=${(event) => change(event.target.value)}
      onKeyDown=${(event) => {
        if (event.key !== "Escape") return;
        event.stopPropagation();
        if (text) change("");
        else event.target.blur();
      }} /><kbd aria-hidden="true">/</kbd></label>`;
}

// Details.

/** A list, and beside it the details of one item. Where there is little room, they take its place. */
export const Split = ({ children, detail }) =>
  html`<div class="split ${detail ? "with-detail" : ""}"><div class="list">${children}</div>${detail}</div>`;

/**
 * One item of a route. `title(data)` and `kind(data)` name it, the component `show` gets `data` and `path`. `back`: the
 * link that closes the details, as Escape does.
 */
export function Detail({ path, title, kind, show: Show, back }) {
  const { data, error } = useData(path);
  const heading = useRef(null);
  useEffect(() => {
    const opener = document.activeElement;
    heading.current.focus({ preventScroll: true });
    return () => opener?.isConnected && opener.focus({ preventScroll: true });
  }, []);
  useEffect(() => {
    const close = (event) => {
      if (event.key === "Escape" && !document.querySelector("dialog[open]")) go(back);
    };
    addEventListener("keydown", close);
    return () => removeEventListener("keydown", close);
  }, [back]);
  return html`<section class="detail" aria-label="Details">
    <header>
      <a class="close" href=${back} aria-label="Close the details" title="Close (Esc)"><${Icon} name="cross" /></a>
      <span class="kind">${data && kind(data)}</span>
      <h2 ref=${heading} tabindex="-1">${data ? title(data) : error ? "" : "…"}</h2>
    </header>
    ${error && html`<${Failure} error=${error} />`}
    ${!error && (data ? html`<${Show} data=${data} path=${path} />` : html`<${Loading} />`)}
  </section>`;
}

/** Names and values; entries without a value are left out. */
export const Facts = ({ entries }) =>
  html`<dl class="facts">${entries.filter(([, value]) => value != null && value !== "" && value !== false)
    .map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;

/** `used` of `capacity` as a bar with its figures. */
export function Meter({ name, used, capacity, text }) {
  const share_percent = capacity ? Math.min(100, (100 * used) / capacity) : used ? 100 : 0;
  return html`<div class="meter ${share_percent >= 90 ? "full" : ""}">
    ${name && html`<span class="name">${name}</span>`}
    <span class="bar" role="meter" aria-label=${name || "Used"} aria-valuetext=${text}
      aria-valuemin="0" aria-valuemax=${capacity} aria-valuenow=${used}>
      <span style=${{ width: `${share_percent}%` }}></span></span>
    <span class="figures">${text ?? `${count(used)} of ${count(capacity)}`}</span>
  </div>`;
}

// Changes.

/** A button that asks first, then sends the change and tells its result. */
export function ChangeButton({ label, question, explanation, path, body, done, kind = "" }) {
  const { cluster, isReached } = useShared();
  const dialog = useRef(null);
  const [isSending, setSending] = useState(false);
  const send = async () => {
    setSending(true);
    try {
      await change(path, body);
      share({ notice: { kind: "good", text: done } });
    } catch (error) {
      const text = error.status === 403 ? `You may not do this: ${error.message}` : error.message;
      share({ notice: { kind: "critical", text } });
    }
    setSending(false);
    dialog.current?.close();
    refresh();
  };
  const isPossible = isReached && cluster?.has_majority !== false;
  return html`<button type="button" class=${kind} disabled=${!isPossible} onClick=${() => dialog.current.showModal()}>${label}</button>
    <dialog ref=${dialog} aria-label=${question}>
      <h2>${question}</h2>
      <p>${explanation}</p>
      <div class="buttons">
        <button type="button" onClick=${() => dialog.current.close()}>Back</button>
        <button type="button" class="main ${kind}" disabled=${isSending} onClick=${send}>${label}</button>
      </div>
    </dialog>`;
}
