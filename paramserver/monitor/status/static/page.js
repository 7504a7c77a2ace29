// Entry point: subscribes to the peer's status on /events, and falls back to polling /status.

import { renderCluster } from "/static/cluster.js";
import { byId, show, write } from "/static/dom.js";
import { renderHealth } from "/static/health.js";
import { renderRows } from "/static/rows.js";
import { renderRun, selectRun, progressOf } from "/static/run.js";
import { list, map, text, withToken } from "/static/text.js";

const VERSION = 3;
const STALE_TIMEOUT = 2500; // ms without a document before the page starts polling
const POLL_TIMEOUT = 2000;
const RESUBSCRIBE_INTERVAL = 15000;

function renderHeader(status) {
  const [run, active] = selectRun(status);
  const peer = map(status.peer);
  const via = list(peer.roles).length > 0 ? `, seen from ${text(peer.name)}` : "";
  const cluster = `cluster ${text(status.cluster)}`;
  const name = run.run === undefined ? `Cluster ${text(status.cluster)}` : text(run.run);
  write(byId("name"), name);
  write(byId("subtitle"), run.run === undefined ? via.slice(2) : `${active ? "Run" : "Last run"} on ${cluster}${via}`);
  const percentage = progressOf(run) === null ? "" : `${Math.floor(100 * progressOf(run))} % `;
  const progress = run.phase === "finished" ? `${text(run.status)} · ` : percentage;
  document.title = `${map(status.health).state === "degraded" ? "degraded · " : ""}${progress}${name}`;
}

// Connection handling

let lastUpdate = null; // when the last document arrived
let visibleSince = Date.now();
let events = null;
let subscribedAt = 0;
let polling = false;
let phase = null; // of the current run, null without one

function setConnection(state, message) {
  byId("connection").dataset.state = state;
  write(byId("connection"), message);
}

function render(status, state, message) {
  lastUpdate = new Date();
  setConnection(state, message);
  const incompatible = status.version !== VERSION;
  show(byId("banner"), incompatible);
  if (incompatible) {
    write(byId("banner"), `This peer now sends version ${text(status.version)} of the status document: reload the page.`);
    return;
  }
  phase = map(status.run).phase ?? null;
  renderHeader(status);
  renderHealth(status);
  renderRun(status);
  renderRows(status);
  const cluster = byId("cluster");
  const known = status.members !== undefined;
  if (known && cluster.hidden) cluster.open = selectRun(status)[0].run === undefined || Object.keys(map(map(status.coordinator).faults)).length > 0;
  show(cluster, known);
  show(byId("members-section"), known);
  if (known) renderCluster(status);
  show(byId("main"), true);
  byId("main").removeAttribute("data-stale");
}

// A driver's server exits with its run. That is not an error, and the page keeps the final values.
function showOffline() {
  if (phase === "finished") {
    setConnection("final", `final, as of ${lastUpdate.toLocaleTimeString("en-GB")}`);
    return;
  }
  const message = lastUpdate === null ? "This peer is not responding." : `This peer stopped responding at ${lastUpdate.toLocaleTimeString("en-GB")}.`;
  setConnection("offline", "offline");
  write(byId("banner"), lastUpdate === null ? message : `${message} Showing the last known values.`);
  show(byId("banner"), true);
  byId("main").setAttribute("data-stale", "");
  document.title = `offline · ${document.title.replace(/^offline · /, "")}`;
}

function subscribe() {
  subscribedAt = Date.now();
  events?.close();
  events = new EventSource(withToken("/events"));
  events.onmessage = (event) => render(JSON.parse(event.data), "live", "live");
}

async function poll() {
  if (polling) return;
  polling = true;
  const status = await fetchStatus();
  polling = false;
  if (status !== null) render(status, "poll", "polling");
  else if (!document.hidden) showOffline();
}

async function fetchStatus() {
  try {
    const response = await fetch(withToken("/status"), { signal: AbortSignal.timeout(POLL_TIMEOUT), cache: "no-store" });
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
}

function checkConnection() {
  if (document.hidden) return;
  const age = Date.now() - (lastUpdate === null ? visibleSince : lastUpdate.getTime());
  if (age < STALE_TIMEOUT && byId("connection").dataset.state !== "poll") return;
  // Browsers do not reconnect an EventSource after an error response.
  if (Date.now() - subscribedAt > RESUBSCRIBE_INTERVAL) subscribe();
  poll();
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden) {
    // Browsers limit connections per host, so a hidden tab stays subscribed only during a run.
    if (phase === null) events?.close();
    return;
  }
  visibleSince = Date.now();
  subscribe();
});

subscribe();
setInterval(checkConnection, 1000);
