// Entry point: subscribes to the peer's status on /events, and falls back to polling /status.

import { renderCluster } from "/static/cluster.js";
import { byId, show, write } from "/static/dom.js";
import { renderHealth } from "/static/health.js";
import { renderRows } from "/static/rows.js";
import { percentOf, renderCharts, renderRun } from "/static/run.js";
import { isNumber, list, map, text, withToken } from "/static/text.js";

const VERSION = 4;
const STALE_TIMEOUT = 2500; // ms without a document before the page starts polling
const POLL_TIMEOUT = 2000;
const RESUBSCRIBE_INTERVAL = 15000;

function renderHeader(status) {
  const overview = map(status.overview);
  const peer = map(status.peer);
  const via = list(peer.roles).length > 0 ? `, seen from ${text(peer.name)}` : "";
  const named = overview.name !== undefined;
  const ended = isNumber(overview.ended);
  const name = named ? text(overview.name) : `Cluster ${text(status.cluster)}`;
  write(byId("name"), name);
  write(byId("subtitle"), named ? `${ended && status.peer ? "Last run" : "Run"} on cluster ${text(status.cluster)}${via}` : via.slice(2));
  const progress = ended ? `${text(overview.state)} ·` : percentOf(overview);
  document.title = [map(status.health).state === "degraded" ? "degraded ·" : "", progress, name].filter(Boolean).join(" ");
}

function renderStatus(status) {
  shown = status;
  show(byId("main"), true);
  for (const render of [renderHeader, renderHealth, renderRun, renderRows, renderCluster, renderCharts]) render(status);
}

// Returns a status without its claims about the present, which an offline peer cannot vouch for.
function lastKnown(status) {
  const overview = map(status.overview);
  const workers = list(overview.workers).map((worker) => ({ ...map(worker), state: "unknown", reason: null, examples_per_second: null }));
  const past = { ...overview, state: "offline", message: `last seen: ${text(overview.message)}`, examples_per_second: null, seconds_left: null, workers, notices: [] };
  const isLive = overview.name !== undefined && !isNumber(overview.ended);
  return { ...status, time: null, health: {}, runs: list(status.runs).map((run) => ({ ...map(run), overview: { state: "unknown" } })), overview: isLive ? past : status.overview };
}

// Connection handling

let lastUpdate = null; // when the last document arrived
let visibleSince = Date.now();
let events = null;
let subscribedAt = 0;
let polling = false;
let latest = {}; // the last document
let shown = null; // that document, or what remains true of it

function setConnection(state, message) {
  byId("connection").dataset.state = document.body.dataset.connection = state;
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
  latest = status;
  renderStatus(status);
}

// A driver's server exits with its run. That is not an error, and the page keeps the final values.
function showOffline() {
  const time = lastUpdate?.toLocaleTimeString("en-GB");
  if (map(latest.health).state === "ended" && isNumber(map(latest.overview).ended)) {
    setConnection("final", `final, as of ${time}`);
    return;
  }
  setConnection("offline", "offline");
  write(byId("banner"), lastUpdate === null ? "This peer is not responding." : `This peer stopped responding at ${time}. Showing the last known values.`);
  show(byId("banner"), true);
  if (shown !== null) renderStatus(lastKnown(latest));
  document.title = `offline · ${document.title.replace(/^offline · /, "")}`;
}

function subscribe() {
  subscribedAt = Date.now();
  events?.close();
  events = new EventSource(withToken("/events"));
  events.onmessage = (event) => render(JSON.parse(event.data), "live", "live");
  events.onerror = poll;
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
    if (!latest.overview || isNumber(latest.overview.ended)) events?.close();
    return;
  }
  visibleSince = Date.now();
  subscribe();
});

window.addEventListener("resize", () => shown && renderCharts(shown));

subscribe();
setInterval(checkConnection, 1000);
