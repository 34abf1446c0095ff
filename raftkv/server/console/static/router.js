// The address of a view: #/PAGE/PART/...?NAME=VALUE

import { useEffect, useState } from "./vendor/htm-preact.js";

export function currentView() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?", 2);
  const parts = path.split("/").map((part) => {
    try {
      return decodeURIComponent(part);
    } catch {
      return part;
    }
  });
  return { page: parts[0], parts: parts.slice(1).filter(Boolean), query: Object.fromEntries(new URLSearchParams(query)) };
}

/** The link to a view. Empty parameters are left out. */
export function link(parts, query = {}) {
  const set = Object.entries(query).filter(([, value]) => value);
  const text = new URLSearchParams(set).toString();
  return `#/${parts.map(encodeURIComponent).join("/")}${text && `?${text}`}`;
}

export const go = (hash) => {
  location.hash = hash;
};

/** Goes to a view without a new entry in the browser's history: for text that is being typed. */
export function replace(hash) {
  history.replaceState(null, "", hash);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

export function useView() {
  const [view, setView] = useState(currentView);
  useEffect(() => {
    const update = () => setView(currentView());
    addEventListener("hashchange", update);
    return () => removeEventListener("hashchange", update);
  }, []);
  return view;
}

/** The query string of a route, without empty parameters. */
export const parameters = (query) => link([], query).slice(2);
