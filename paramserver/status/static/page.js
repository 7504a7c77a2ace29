// Follows one peer: its status document comes through /events, or from /status if that fails.

import { renderCluster } from "/static/cluster.js";
import { page, show, write } from "/static/dom.js";
import { renderRun, runOf, shareOf } from "/static/run.js";
import { list, map, text } from "/static/text.js";

const VERSION = 2;
const STALE = 2500; // ms without a document until the page polls
const POLL_TIMEOUT = 2000;
const LISTEN_AGAIN = 15000;

function renderHead(status) {
  const [run, here] = runOf(status);
  const peer = map(status.peer);
  const seen = list(peer.roles).length > 0 ? `, seen from ${text(peer.name)}` : "";
  const cluster = `cluster ${text(status.cluster)}`;
  const name = run.run === undefined ? `Cluster ${text(status.cluster)}` : text(run.run);
  write(page("name"), name);
  write(page("place"), run.run === undefined ? seen.slice(2) : `${here ? "Run" : "Last run"} on ${cluster}${seen}`);
  const progress = run.phase === undefined ? "" : run.phase === "finished" ? `${text(run.status)} · ` : `${Math.floor(100 * shareOf(run))} % `;
  document.title = `${progress}${name}`;
}

// Following the peer

let heard = null; // the time of the last document
let began = Date.now();
let events = null;
let listenedAt = 0;
let asking = false;
let phase = null; // of the run under way, null without one

function link(state, words) {
  page("link").dataset.state = state;
  write(page("link"), words);
}

function take(status, state, words) {
  heard = new Date();
  link(state, words);
  const strange = status.version !== VERSION;
  show(page("banner"), strange);
  if (strange) {
    write(page("banner"), `This peer now sends version ${text(status.version)} of the status document: reload the page.`);
    return;
  }
  phase = map(status.run).phase ?? null;
  renderHead(status);
  renderRun(status);
  const cluster = page("cluster");
  const known = status.members !== undefined;
  if (known && cluster.hidden) cluster.open = runOf(status)[0].run === undefined || Object.keys(map(map(status.coordinator).faults)).length > 0;
  show(cluster, known);
  if (known) renderCluster(status);
  show(page("main"), true);
  page("main").removeAttribute("data-stale");
}

// The server of a run's page ends with the run: that is no fault, and the page keeps the last values.
function gone() {
  if (phase === "finished") {
    link("over", `final, as of ${heard.toLocaleTimeString("en-GB")}`);
    return;
  }
  const words = heard === null ? "This peer does not answer." : `This peer stopped answering at ${heard.toLocaleTimeString("en-GB")}.`;
  link("gone", "no answer");
  write(page("banner"), heard === null ? words : `${words} The values below are its last ones.`);
  show(page("banner"), true);
  page("main").setAttribute("data-stale", "");
  document.title = `gone · ${document.title.replace(/^gone · /, "")}`;
}

function listen() {
  listenedAt = Date.now();
  events?.close();
  events = new EventSource("/events");
  events.onmessage = (event) => take(JSON.parse(event.data), "live", "live");
}

async function ask() {
  if (asking) return;
  asking = true;
  const status = await fetched();
  asking = false;
  if (status !== null) take(status, "poll", "polling");
  else if (!document.hidden) gone();
}

async function fetched() {
  try {
    const answer = await fetch("/status", { signal: AbortSignal.timeout(POLL_TIMEOUT), cache: "no-store" });
    return answer.ok ? await answer.json() : null;
  } catch {
    return null;
  }
}

function watch() {
  if (document.hidden) return;
  const silent = Date.now() - (heard === null ? began : heard.getTime());
  if (silent < STALE && page("link").dataset.state !== "poll") return;
  // A browser does not retry events after an error answer, such as too many listeners.
  if (Date.now() - listenedAt > LISTEN_AGAIN) listen();
  ask();
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden) {
    // A browser has few connections to one host. A hidden tab needs one to learn how a run ends.
    if (phase === null) events?.close();
    return;
  }
  began = Date.now();
  listen();
});

listen();
setInterval(watch, 1000);
