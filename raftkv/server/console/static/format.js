// Numbers, sizes, times and ids as text. Unknown values are a dash.

export const UNKNOWN = "–";
const numbers = new Intl.NumberFormat("en");
const dates = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

export const count = (number) => (number == null ? UNKNOWN : numbers.format(number));

/** "3 jobs", "1 job". */
export const counted = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

export function size(bytes) {
  if (bytes == null) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  return `${unit && bytes < 10 ? bytes.toFixed(1) : numbers.format(Math.round(bytes))} ${units[unit]}`;
}

export function milliseconds(value) {
  if (value == null) return UNKNOWN;
  return value >= 10_000 ? `${Math.round(value / 1000)} s` : `${value < 10 ? value.toFixed(1) : Math.round(value)} ms`;
}

export function duration(seconds) {
  if (seconds == null) return UNKNOWN;
  const whole = Math.max(0, Math.round(seconds));
  if (whole < 60) return `${whole} s`;
  if (whole < 3600) return `${Math.floor(whole / 60)} min`;
  const hours = Math.floor(whole / 3600);
  const minutes = Math.floor((whole % 3600) / 60);
  if (hours < 10 && minutes) return `${hours} h ${minutes} min`;
  return hours < 48 ? `${hours} h` : `${Math.floor(hours / 24)} days`;
}

/** A duration with two units, so that similar ones can be compared: "0.4 s", "12 min 5 s", "26 h 3 min". */
export function exactDuration(seconds) {
  if (seconds == null) return UNKNOWN;
  if (seconds < 9.95) return `${seconds.toFixed(1)} s`;
  const whole = Math.round(seconds);
  if (whole < 60) return `${whole} s`;
  if (whole < 3600) return `${Math.floor(whole / 60)} min ${whole % 60} s`;
  return `${count(Math.floor(whole / 3600))} h ${Math.floor((whole % 3600) / 60)} min`;
}

export const date = (time) => dates.format(time * 1000);

/** Amounts of resources: "2 gpu, 64 mem". */
export const amounts = (resources) =>
  Object.entries(resources ?? {}).map(([name, amount]) => `${count(amount)} ${name}`).join(", ") || UNKNOWN;

/** The resources of a job or a machine, without the one by which raftkv marks those of `job work`. */
export const userResources = (resources) =>
  Object.fromEntries(Object.entries(resources ?? {}).filter(([name]) => !/^raftkv\.(runs|sigterm)$/.test(name)));

/** "gpu=2, cpu=8". */
export const pairs = (values) => Object.entries(values ?? {}).map(([name, value]) => `${name}=${value}`).join(", ");

/** The resources of a job, and on how many machines it needs them. */
export function needsOf({ resources, workers = 1 }) {
  const each = pairs(userResources(resources));
  return workers === 1 ? each : each ? `${workers}\u00a0×\u00a0${each}` : `${workers} workers`;
}

// Keys and names are bytes; their id is URL-safe base64 without padding.

export const idOfBytes = (bytes) =>
  btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""))
    .replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

export const idOfText = (text) => idOfBytes(new TextEncoder().encode(text));

/** No bytes if the text is no base64, as in a mistyped address. */
export function bytesOf(base64) {
  try {
    const text = atob((base64 ?? "").replaceAll("-", "+").replaceAll("_", "/"));
    return Uint8Array.from(text, (letter) => letter.charCodeAt(0));
  } catch {
    return new Uint8Array();
  }
}

export const textOfId = (id) => new TextDecoder().decode(bytesOf(id));

/** Bytes as the lines of a hex viewer: offset, 8 bytes (which fit a phone), and the printable ASCII characters among them. */
export function hex(bytes) {
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 8) {
    const row = Array.from(bytes.subarray(offset, offset + 8));
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${digits.padEnd(23)} ${letters}`);
  }
  return lines.join("\n");
}

/** JSON with line breaks, or null if the text is no JSON object or list. Numbers keep all their digits. */
export function indentedJson(text) {
  try {
    const document = JSON.parse(text);
    if (document === null || typeof document !== "object") return null;
  } catch {
    return null;
  }
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g);
  const lines = [""];
  let depth = 0;
  const breakLine = () => lines.push("  ".repeat(depth));
  tokens.forEach((token, index) => {
    if ("}]".includes(token)) {
      depth -= 1;
      if (!"{[".includes(tokens[index - 1])) breakLine();
    }
    lines[lines.length - 1] += token === ":" ? ": " : token;
    if ("{[".includes(token)) {
      depth += 1;
      if (!"}]".includes(tokens[index + 1])) breakLine();
    } else if (token === ",") breakLine();
  });
  return lines.join("\n");
}
