// The console: navigation, banners and the page of the current address.

import { html, render, useEffect, useErrorBoundary } from "./vendor/htm-preact.js";
import { change, loadSession, refresh, request, share, shared, useShared } from "./api.js";
import { Ago, Icon, Message } from "./parts.js";
import { link, useView } from "./router.js";
import { Celery } from "./pages/celery.js";
import { Cluster } from "./pages/cluster.js";
import { Keys } from "./pages/keys.js";
import { Locks } from "./pages/locks.js";
import { Login } from "./pages/login.js";
import { Pools } from "./pages/pools.js";
import { Queues } from "./pages/queues.js";
import { Tenants } from "./pages/tenants.js";
import { Training } from "./pages/training.js";
import { Workers } from "./pages/workers.js";

const CLUSTER_MS = 3000;
const HIDDEN_CLUSTER_MS = 60_000;
const REFRESH_MS = 10_000;
const NOTICE_MS = 6000;

const PAGES = {
  __proto__: null,
  "": ["Cluster", "cluster", Cluster],
  keys: ["Keys", "keys", Keys],
  locks: ["Locks", "locks", Locks],
  queues: ["Jobs", "queues", Queues],
  workers: ["Workers", "workers", Workers],
  pools: ["Pools", "pools", Pools],
  usage: ["Usage", "usage", Tenants],
  training: ["Training", "training", Training],
  celery: ["Celery", "celery", Celery],
};

function Console() {
  const { session, cluster, isReached, notice } = useShared();
  const view = useView();
  const page = PAGES[view.page] ? view.page : "";
  const [title, , Page] = PAGES[page];
  const mayLook = session && !(session.authentication && !session.user);

  useEffect(() => {
    document.title = session ? `${title} · ${session.cluster} · raftkv` : "raftkv";
  }, [title, session]);
  useEffect(() => repeat(loadSessionOnce, CLUSTER_MS), []);
  useEffect(() => (mayLook ? repeat(loadCluster, CLUSTER_MS) : undefined), [mayLook]);
  useEffect(() => (mayLook ? repeat(refresh, REFRESH_MS) : undefined), [mayLook]);
  useEffect(() => {
    if (!notice) return undefined;
    const timer = setTimeout(() => share({ notice: null }), NOTICE_MS);
    return () => clearTimeout(timer);
  }, [notice]);

  if (!session) return isReached ? null : html`<main><${Unreachable} /></main>`;
  if (!mayLook) return html`<${Login} session=${session} />`;
  const problems = cluster?.problems.filter((problem) => problem.severity === "critical").length;
  return html`
    <a class="skip" href=${location.hash || "#/"} onClick=${skip}>Skip to the content</a>
    <header class="side">
      <a class="brand" href="#/"><img src="console/icon.svg" alt="" width="24" height="24" />
        <span><b>${session.cluster}</b><small>raftkv ${session.version}</small></span></a>
      <nav aria-label="Pages">${Object.entries(PAGES).map(([name, [label, icon]]) => html`
        <a href=${link(name ? [name] : [])} aria-current=${name === page ? "page" : null}><${Icon} name=${icon} />${label}
          ${name === "" && problems > 0 && html`<span class="alarm">${problems}<span class="unseen"> problems</span></span>`}</a>`)}
      </nav>
      <footer>
        <span>Viewing member <b>${session.member}</b></span>
        ${session.user && html`<span>as <b>${session.user}</b></span><button type="button" onClick=${logOut}>Log out</button>`}
      </footer>
    </header>
    <main id="content" tabindex="-1">
      <div role="status">
        ${!isReached && html`<${Unreachable} />`}
        ${isReached && cluster && !cluster.has_majority && html`<${NoMajority} cluster=${cluster} />`}
      </div>
      <${Guarded} key=${page}><${Page} ...${view} /><//>
    </main>
    <div class="notice" role="status">
      ${notice && html`<p><${Icon} name=${notice.kind === "good" ? "check" : "warning"} />${notice.text}</p>`}
    </div>`;
}

/** A page, or a message if its code fails. */
function Guarded({ children }) {
  const [error] = useErrorBoundary(console.error);
  if (!error) return children;
  return html`<${Message} kind="critical" title="This page has failed.">
    This is a bug in raftkv: ${error.message}. The other pages still work.<//>`;
}

function NoMajority({ cluster: { member, members } }) {
  const answering = members.filter(({ role }) => role !== "unreachable").length;
  const isElection = answering > members.length / 2;
  const title = isElection ? "The cluster has no leader at the moment." : `${member} has lost the majority of the cluster.`;
  return html`<div class="banner critical"><${Icon} name="warning" /><p>
    <strong>${title}</strong> ${answering} of ${members.length} members answer. What you see may be outdated, and nothing
    can be changed. ${location.hash.length > 2 && html`<a href="#/">What to do</a>`}</p></div>`;
}

function Unreachable() {
  const { session, cluster, answeredAt, ahead_ms } = useShared();
  const others = (cluster?.members ?? []).filter((member) => !member.this).map((member) => [member.name, addressOf(member)]);
  const links = others.filter(([, address]) => address);
  return html`<div class="banner critical"><${Icon} name="warning" /><p>
    <strong>${session ? `Member ${session.member}` : "The member"} does not answer.</strong>
    ${" "}The page tries again every few seconds.
    ${answeredAt > 0 && html`<span aria-live="off"> What you see is from
      ${" "}<${Ago} time=${(answeredAt + ahead_ms) / 1000} />.</span>`}
    ${links.length > 0 && html` Look from another member:
      ${links.map(([name, address]) => html` <a href=${address}>${name}</a>`)}`}</p></div>`;
}

/** The console of another member, if its address is one. */
function addressOf(member) {
  const address = member.client_addresses?.find((text) => /^[\w.-]+:\d+$|^\[[\da-f:]+\]:\d+$/i.test(text));
  return address ? `${shared.session.tls ? "https" : "http"}://${address}/${location.hash}` : null;
}

/** Calls an action now and every `pause_ms`. Returns a function that stops the calls. */
function repeat(action, pause_ms) {
  action();
  const timer = setInterval(action, pause_ms);
  return () => clearInterval(timer);
}

let hasSession = false;

async function loadSessionOnce() {
  if (hasSession) return;
  try {
    await loadSession();
    hasSession = true;
  } catch {
    // The banner says that the member does not answer.
  }
}

let isLoadingCluster = false;

async function loadCluster() {
  // A login expires after minutes without a request, so a hidden page still sends one now and then.
  if (isLoadingCluster || (document.hidden && Date.now() - shared.answeredAt < HIDDEN_CLUSTER_MS)) return;
  isLoadingCluster = true;
  try {
    share({ cluster: await request("cluster"), clusterError: null });
  } catch (error) {
    share({ clusterError: error });
  }
  isLoadingCluster = false;
}

async function logOut() {
  try {
    share({ session: await change("logout", {}), cluster: null, notice: null });
  } catch (error) {
    share({ notice: { kind: "critical", text: error.message } });
  }
}

function skip(event) {
  event.preventDefault();
  document.getElementById("content").focus();
}

addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, textarea")) return;
  const field = document.querySelector("input[type=search]");
  if (!field) return;
  event.preventDefault();
  field.focus();
  field.select();
});

render(html`<${Console} />`, document.getElementById("console"));
