// Renders the top of the page: the cluster's problems, its runs, and the age of its checkpoints.

import { byId, child, show, table, trim, write } from "/static/dom.js";
import { DASH, clientTables, count, duration, entries, isNumber, list, map, statusUrl, text } from "/static/text.js";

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

export function renderHealth(status) {
  const health = map(status.health);
  show(byId("health"), health.state !== undefined);
  if (health.state === undefined) return;
  const problems = list(health.problems).map(map);
  const healthy = health.state === "ok";
  byId("health").dataset.kind = byId("health-state").dataset.kind = healthy ? "good" : "bad";
  write(byId("health-state"), healthy ? "healthy" : text(health.state));
  write(byId("health-note"), note(status));
  renderProblems(problems);
  renderRuns(status, map(health.checkpoints));
}

const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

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

function renderProblems(problems) {
  const element = byId("problems");
  show(element, problems.length > 0);
  problems.forEach((problem, index) => {
    const item = child(element, index, "li");
    write(child(item, 0, "b"), Object.hasOwn(KIND_LABELS, problem.kind) ? KIND_LABELS[problem.kind] : text(problem.kind));
    write(child(item, 1, "span"), text(problem.message));
  });
  trim(element, problems.length);
}

function renderRuns(status, checkpoints) {
  const active = list(status.runs).map(map);
  const queue = list(status.queue).map((run, index) => ({ ...map(run), place: index + 1 }));
  const state = (run) => {
    const waiting = run.waits_for ? `waiting for ${run.waits_for}` : "active";
    return run.place === undefined ? waiting : `queued (${run.place} of ${queue.length}), ${waiting}`;
  };
  // Only the peers that follow a run know its spares.
  const workers = (run) => {
    const known = map(status.run).run === run.name ? map(map(status.run).spares) : {};
    const spares = list(run.workers).filter((name) => Object.hasOwn(known, name)).length;
    const inUse = count(list(run.workers).length - spares);
    return spares > 0 ? `${inUse} + ${count(spares)} spare` : inUse;
  };
  const checkpoint = (run) => {
    const { age, saved } = map(checkpoints[run.name]);
    return isNumber(age) ? (saved ? `${duration(age)} ago` : `none for ${duration(age)}`) : DASH;
  };
  show(byId("runs-section"), active.length + queue.length > 0);
  table(
    "runs",
    [
      ["Run", (run) => ({ text: text(run.name), href: run.scheduler ? statusUrl(status, run.scheduler) : null })],
      ["State", state],
      ["Workers", (run) => (run.place === undefined ? workers(run) : DASH), true],
      ["Last checkpoint", checkpoint, true],
    ],
    [...active, ...queue],
    "",
  );
}
