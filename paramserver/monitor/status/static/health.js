// Renders the top of the page: the cluster's health, its problems, and its other runs.

import { byId, child, show, table, trim, write } from "/static/dom.js";
import { DASH, clientTables, count, counted, duration, entries, isNumber, list, map, statusUrl, text } from "/static/text.js";

const KIND_LABELS = {
  peer_refused: "Peer refused",
  coordinator_disconnected: "No coordinator",
  invalid_document: "Invalid document",
  no_leader: "No leader",
  unavailable: "Unavailable",
  storage_unavailable: "Storage unavailable",
  restore_failed: "Restore failed",
  table_stopped: "Table stopped",
  shard_full: "Shard nearly full",
  under_replicated: "Under-replicated",
  peer_unreachable: "Unreachable",
  lone_host: "Only one host in use",
  driver_gone: "Driver gone",
  no_workers: "No workers",
  no_progress: "No progress",
  checkpoint_failed: "Checkpoint failed",
  slow_link: "Slow link",
  idle_gpu: "GPU not used",
  replay_mismatch: "Replay mismatch",
  replicas_differ: "Replicas differ",
};

const HARMLESS = new Set(["lone_host", "replicas_differ"]);

export function renderHealth(status) {
  const health = map(status.health);
  const healthy = health.state === "ok";
  // A driver whose run is over has no cluster, and the health of an offline peer's is not known.
  show(byId("health"), health.state !== undefined && health.state !== "ended");
  byId("health-state").dataset.kind = healthy ? "good" : "bad";
  write(byId("health-state"), healthy ? "healthy" : text(health.state));
  write(byId("health-note"), note(status));
  renderAlerts(list(health.problems).map(map), list(map(status.overview).notices).map(map));
  renderRuns(status, map(health.checkpoints));
}

function note(status) {
  const members = entries(status.members);
  const withRole = (role) => members.filter(([, member]) => list(member.roles).includes(role)).length;
  const tables = entries(map(status.map).tables);
  const parts = [counted(withRole("shard"), "shard")];
  // Clients compute their own gradients, so a cluster that serves only them lacks no worker.
  const servesOnlyClients = tables.length > 0 && clientTables(status).length === tables.length;
  if (withRole("worker") > 0 || !servesOnlyClients) parts.push(counted(withRole("worker"), "worker"));
  parts.push(counted(tables.length, "table"));
  const durable = tables.filter(([, entry]) => isNumber(entry.checkpoint_age));
  if (durable.length > 0) {
    const [name, oldest] = durable.reduce((a, b) => (b[1].checkpoint_age > a[1].checkpoint_age ? b : a));
    parts.push(`oldest table checkpoint ${duration(oldest.checkpoint_age)} ago (${name})`);
  }
  return parts.join(" · ");
}

// Renders the cluster's problems, and then the recent losses and returns of workers in one line.
function renderAlerts(problems, notices) {
  const alerts = problems.map(({ kind, message }) => [HARMLESS.has(kind) ? "warn" : "bad", Object.hasOwn(KIND_LABELS, kind) ? KIND_LABELS[kind] : text(kind), text(message)]);
  if (notices.length > 0) alerts.push(["warn", "Workers", notices.map(({ message, age }) => `${text(message)} (${duration(age)} ago)`).join(" · ")]);
  const element = byId("problems");
  show(element, alerts.length > 0);
  alerts.forEach(([kind, title, message], index) => {
    const item = child(element, index, "li");
    item.dataset.kind = kind;
    write(child(item, 0, "b"), title);
    write(child(item, 1, "span"), message);
  });
  trim(element, alerts.length);
}

// Lists the active and the queued runs, unless the page is about the only one.
function renderRuns(status, checkpoints) {
  const active = list(status.runs).map(map);
  const queue = list(status.queue).map((run, index) => ({ ...map(run), place: index + 1 }));
  const state = (run) => {
    if (run.place !== undefined) return { text: "queued", mark: `${run.place} of ${queue.length}, waiting for ${text(run.waits_for)}` };
    const { state, message } = map(run.overview);
    return text(message).startsWith(state) ? text(message) : { text: text(state), mark: text(message) };
  };
  const checkpoint = (run) => {
    const { age, saved } = map(checkpoints[run.name]);
    return isNumber(age) ? (saved ? `${duration(age)} ago` : `none for ${duration(age)}`) : DASH;
  };
  show(byId("runs-section"), [...active, ...queue].some((run) => run.name !== map(status.overview).name));
  table(
    "runs",
    [
      ["Run", (run) => ({ text: text(run.name), href: run.scheduler ? statusUrl(status, run.scheduler) : null })],
      ["State", state],
      ["Workers", (run) => (run.place === undefined ? count(list(run.workers).length) : DASH), true],
      ["Last checkpoint", checkpoint, true],
    ],
    [...active, ...queue],
    "",
  );
}
