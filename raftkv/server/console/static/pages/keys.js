// The keys, folder by folder, and one key with its value, history, lease and watchers.

import { html, useState } from "../vendor/htm-preact.js";
import { useChanges, useData } from "../api.js";
import { bytesOf, count, counted, duration, hex, idOfBytes, idOfText, indentedJson, size, textOfId } from "../format.js";
import { Ago, Detail, Empty, Facts, Icon, List, Message, Search, Split, raftkv } from "../parts.js";
import { link, replace } from "../router.js";

const SLASH = 47;

const Name = ({ row }) => html`<span class="key">${row.folder && html`<${Icon} name="folder" />`}${row.key}</span>`;

const COLUMNS = [
  { title: "Key", long: true, cell: (row) => html`<${Name} row=${row} />` },
  { title: "Size", number: true, cell: (row) => (row.folder ? "" : size(row.size)) },
  { title: "Revision", number: true, cell: (row) => (row.folder ? "" : count(row.mod_revision)) },
  { title: "Writes", number: true, extra: true, cell: (row) => (row.folder ? "" : count(row.version)) },
  { title: "Lease", extra: true, cell: (row) => row.lease && html`<code>${row.lease}</code>` },
];

export function Keys({ parts: [selected], query: { prefix = "", flat = "" } }) {
  useChanges(`prefix=${prefix}`);
  const view = { prefix, flat };
  const search = (text) => replace(link(["keys"], { prefix: idOfText(text), flat }));
  const empty = prefix
    ? html`<${Empty} title="No key starts with this.">Upper and lower case matter.<//>`
    : html`<${Empty} title="There are no keys." command=${raftkv("put greeting hello")}>
        This command writes the first one:<//>`;
  const detail = selected && html`<${Detail} key=${selected} path=${`keys/${selected}`} back=${link(["keys"], view)}
    title=${(data) => data.key} kind=${() => "Key"} show=${Key} />`;
  return html`
    <h1>Keys</h1>
    <${Split} detail=${detail}>
      <div class="tools">
        <${Search} label="Keys that start with" value=${textOfId(prefix)} onChange=${search} />
        <label class="choice"><input type="checkbox" checked=${!flat}
          onChange=${(event) => replace(link(["keys"], { prefix, flat: event.target.checked ? "" : "1" }))} />Folders</label>
      </div>
      <${Folders} prefix=${prefix} flat=${flat} />
      <${List} path="keys" query=${{ prefix, delimiter: flat ? "" : "/" }} empty=${empty}
        noun="key or folder" nouns="keys and folders" label="Keys" columns=${COLUMNS} selected=${selected} id=${(row) => `${row.folder ? "folder " : ""}${row.id}`} version=${(row) => row.mod_revision}
        href=${(row) => (row.folder ? link(["keys"], { prefix: row.id, flat }) : link(["keys", row.id], view))} />
    <//>`;
}

/** The folders above, as links. They are cut from the bytes, which need not be text. */
function Folders({ prefix, flat }) {
  const bytes = bytesOf(prefix);
  const ends = Array.from(bytes.keys()).filter((index) => bytes[index] === SLASH).map((index) => index + 1);
  if (ends.length === 0) return null;
  return html`<nav class="folders" aria-label="Folders">
    <a href=${link(["keys"], { flat })}>all keys</a>
    ${ends.map((end, number) => {
      const name = new TextDecoder().decode(bytes.subarray(ends[number - 1] ?? 0, end));
      return html`<a href=${link(["keys"], { prefix: idOfBytes(bytes.subarray(0, end)), flat })}>${name}</a>`;
    })}
  </nav>`;
}

function Key({ data }) {
  const { lease } = data;
  return html`
    <${Value} row=${data} />
    <${Facts} entries=${[
      ["Size", size(data.size)],
      ["Written", counted(data.version, "time")],
      ["Last write", html`revision ${count(data.mod_revision)}${data.modified && html`, <${Ago} time=${data.modified} />`}`],
      ["Created", `revision ${count(data.create_revision)}`],
      ["Watchers", data.watchers == null ? null : count(data.watchers)],
      ["Lease", lease && html`<code>${lease.id}</code>, ends in ${duration(lease.left)} unless it is renewed`],
    ]} />
    <h3>History</h3>
    <ol class="history">${data.history.map((entry) => html`<${Change} key=${entry.revision} entry=${entry} />`)}</ol>
    ${data.history_from > 1 && html`<p class="note">Changes before revision ${count(data.history_from)} were compacted.</p>`}`;
}

function Change({ entry }) {
  const [isOpen, setOpen] = useState(false);
  const revision = html`<span class="revision">${count(entry.revision)}</span>`;
  const time = entry.time && html`<small><${Ago} time=${entry.time} /></small>`;
  if (entry.deleted) return html`<li><span class="line">${revision}<em>deleted</em>${time}</span></li>`;
  const preview = (entry.value ?? `${size(entry.size)} of bytes`).slice(0, 200);
  return html`<li><details onToggle=${(event) => setOpen(event.target.open)}>
    <summary class="line">${revision}<code>${preview || "(empty)"}</code>${time}</summary>
    ${isOpen && html`<${Value} row=${entry} />`}
  </details></li>`;
}

/** A value as JSON, text or hex: what it can be shown as. */
function Value({ row }) {
  const [chosen, choose] = useState(null);
  const json = row.value == null || row.cut ? null : indentedJson(row.value);
  const forms = [json != null && "JSON", row.value != null && "Text", "Hex"].filter(Boolean);
  const form = forms.includes(chosen) ? chosen : forms[0];
  const text = { JSON: () => json, Text: () => row.value, Hex: () => hex(bytesOf(row.value_base64)) }[form]();
  return html`<div class="value">
    <div class="tabs" role="group" aria-label="Show the value as">${forms.map((name) =>
      html`<button type="button" aria-pressed=${name === form} onClick=${() => choose(name)}>${name}</button>`)}</div>
    <pre tabindex="0" aria-label="Value">${text || html`<em>empty</em>`}</pre>
    ${row.cut && html`<${Message} title="Only the beginning is shown.">The value has ${size(row.size)}. raftkv get prints all of it.<//>`}
  </div>`;
}
