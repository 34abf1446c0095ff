// The member's JSON routes, and what all pages know: the session, the cluster, and whether the member answers.

import { useEffect, useReducer, useState } from "./vendor/htm-preact.js";

/** Relative, because a reverse proxy may serve the console below a path of its own. */
const ROOT = new URL("../api/v1/", import.meta.url).href;
const TIMEOUT_MS = 8000;
const EVENTS_RETRY_MS = 10_000;
const REFRESH_DELAY_MS = 100;
const REFRESH_PAUSE_MS = 1000;

/**
 * `session`: as of the route; null until it is known. `cluster`: the last answer of the route. `clusterError`: why
 * there is none. `isReached`: whether
 * the member answered the last request. `answeredAt`: when it last did, by this browser's clock. `ahead_ms`: how far
 * the member's clock is ahead of the browser's. `notice`: the result of the user's last change.
 */
export const shared = { session: null, cluster: null, clusterError: null, isReached: true, answeredAt: 0, ahead_ms: 0, notice: null };

const listeners = new Set();

export function share(changes) {
  if (Object.entries(changes).every(([name, value]) => Object.is(shared[name], value))) return;
  Object.assign(shared, changes);
  listeners.forEach((listener) => listener());
}

/** Renders the component again when `shared` changes. */
export function useShared() {
  const [, render] = useReducer((number) => number + 1, 0);
  useEffect(() => {
    listeners.add(render);
    return () => listeners.delete(render);
  }, []);
  return shared;
}

export class RequestError extends Error {
  constructor(status, code, message) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/** Sends a change. Throws RequestError. */
export async function change(path, body) {
  const { change_token } = shared.session;
  try {
    return await request(path, body);
  } catch (error) {
    if (error.status !== 403) throw error;
    // Another tab that logs in or out replaces the token.
    await loadSession();
    if (shared.session.change_token === change_token) throw error;
    return request(path, body);
  }
}

/** The answer of a route; a POST with `body`. Throws RequestError. */
export async function request(path, body) {
  const options = { headers: { Accept: "application/json" }, signal: AbortSignal.timeout(TIMEOUT_MS) };
  if (body) {
    options.method = "POST";
    options.headers["Content-Type"] = "application/json";
    options.headers["X-Raftkv-Change"] = shared.session?.change_token ?? "";
    options.body = JSON.stringify(body);
  }
  let response;
  let answer;
  try {
    response = await fetch(ROOT + path, options);
    answer = await response.json();
  } catch {
    share({ isReached: false });
    const outcome = body ? " The change may have been made: look again before you repeat it." : "";
    throw new RequestError(0, "unreachable", `The member did not answer.${outcome}`);
  }
  const wasReached = shared.isReached;
  shared.answeredAt = Date.now();
  const ahead_ms = Date.parse(response.headers.get("Date")) - Date.now();
  if (Math.abs(ahead_ms - shared.ahead_ms) > 2000) shared.ahead_ms = ahead_ms;
  share({ isReached: true });
  if (!wasReached) refresh();
  if (response.ok) return answer;
  if (response.status === 401 && path !== "login") {
    share({ session: { ...shared.session, authentication: true, user: null } });
    loadSession().catch(() => {}); // a client certificate may still count
  }
  throw new RequestError(response.status, answer.code, answer.message);
}

export async function loadSession() {
  share({ session: await request("session") });
}

// Everything on the screen is loaded again when something may have changed.

const loaders = new Set();
let isRefreshPlanned = false;
let refreshedAt = 0;

/** At most once a second, however many changes there are. */
export function refresh() {
  if (isRefreshPlanned || document.hidden) return;
  isRefreshPlanned = true;
  setTimeout(() => {
    isRefreshPlanned = false;
    refreshedAt = Date.now();
    loaders.forEach((load) => load());
  }, Math.max(REFRESH_DELAY_MS, refreshedAt + REFRESH_PAUSE_MS - Date.now()));
}

/** `{data, error}` of a GET route, kept up to date. `isOld`: they are those of the path before. */
export function useData(path) {
  const [result, setResult] = useState({});
  useEffect(() => {
    let isCurrent = true;
    let isLoading = false;
    let isOutdated = false;
    const load = async () => {
      if (isLoading) {
        isOutdated = true;
        return;
      }
      isLoading = true;
      let next;
      try {
        next = { path, data: await request(path) };
      } catch (error) {
        next = { path, error };
      }
      isLoading = false;
      if (!isCurrent) return;
      // What is known stays on the screen while the member does not answer; the banner says so.
      setResult((last) => (next.error?.status === 0 && last.data ? last : next));
      if (isOutdated) {
        isOutdated = false;
        load();
      }
    };
    loaders.add(load);
    load();
    return () => {
      isCurrent = false;
      loaders.delete(load);
    };
  }, [path]);
  return { ...result, isOld: result.path !== path };
}

/** Refreshes the page at each change that the member reports for `query`, while the page is visible. */
export function useChanges(query) {
  useEffect(() => {
    let source = null;
    let retry = null;
    const open = () => {
      source = new EventSource(`${ROOT}events?${query}`);
      source.onopen = refresh; // for changes from before
      source.addEventListener("change", refresh);
      source.addEventListener("lost", refresh);
      source.onerror = () => {
        // After a refusal the browser does not try again by itself.
        if (source?.readyState === EventSource.CLOSED) retry = setTimeout(open, EVENTS_RETRY_MS);
      };
    };
    const close = () => {
      clearTimeout(retry);
      source?.close();
      source = null;
    };
    // A browser opens six connections to a member at most: those of hidden tabs must not use them up.
    const onVisibility = () => {
      close();
      if (document.hidden) return;
      open();
    };
    document.addEventListener("visibilitychange", onVisibility);
    if (!document.hidden) open();
    return () => {
      document.removeEventListener("visibilitychange", onVisibility);
      close();
    };
  }, [query]);
}
