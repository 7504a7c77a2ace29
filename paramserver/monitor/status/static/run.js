// Renders a run: its phase or outcome, charts, workers and events.
// Every value comes from a peer, may be missing, and is only inserted as text.

import { draw } from "/static/curves.js";
import { child, descriptionList, byId, eventList, show, table, trim, write } from "/static/dom.js";
import { renderSpeed } from "/static/speed.js";
import { DASH, clientTables, clock, count, duration, entries, isNumber, list, loss, map, mean, statusUrl, percent, short, speed, text } from "/static/text.js";
import { renderTime } from "/static/time.js";

const UNRESPONSIVE_AFTER = 3; // seconds without contact before a worker is shown as unresponsive

const PHASE_LABELS = {
  initialize: "starting",
  train: "training",
  validate: "validating",
  evaluate: "testing",
  finished: "finished",
};

// Returns the label of the run's phase, and its color class: muted, good, bad or none.
function phaseOf(run, active) {
  if (run.status && run.status !== "running") {
    const kinds = { done: "good", stopped: "muted", failed: "bad" };
    return [String(run.status), Object.hasOwn(kinds, run.status) ? kinds[run.status] : ""];
  }
  if (!active) return ["ended early", "muted"];
  if (run.waits_for) return ["waiting", "muted"];
  return [Object.hasOwn(PHASE_LABELS, run.phase) ? PHASE_LABELS[run.phase] : text(run.phase), ""];
}

// Returns the current run or else the previous one, and whether it is the current one.
export function selectRun(status) {
  const active = status.run !== null && status.run !== undefined;
  return [map(active ? status.run : status.last_run), active];
}

export function renderRun(status) {
  const [run, active] = selectRun(status);
  const known = run.phase !== undefined;
  const named = known || Boolean(run.waits_for);
  show(byId("run-phase"), named);
  for (const part of ["run-percent", "run-progress"]) show(byId(part), known);
  for (const part of ["run", "workers-section", "run-section"]) show(byId(part), known);
  show(byId("curves"), known && list(map(map(run.curves).training).examples).length > 0);
  show(byId("run-error"), Boolean(run.error));
  write(byId("run-error"), text(run.error));
  const [word, kind] = phaseOf(run, active);
  write(byId("run-phase"), word);
  byId("run-phase").dataset.kind = kind;
  renderNote(status, run, active, known);
  renderEvents(run);
  renderSpeed(run);
  renderTime(run);
  renderUncharted(run);
  if (!known) return;

  const done = run.status === "done"; // early stopping may have ended it long before its last epoch
  const fraction = done ? 1 : progressOf(run);
  show(byId("run-progress"), fraction !== null);
  byId("run-progress").value = fraction ?? 0;
  byId("run-progress").dataset.kind = kind;
  write(byId("run-percent"), done || fraction === null ? "" : `${Math.floor(100 * fraction)} %`);
  descriptionList("run-numbers", [...epochNumbers(run), ...modeNumbers(run)]);
  renderCharts(epochCharts(run));
  renderWorkers(run, status);
  renderDetails(run);
}

// Returns the part of the run that is done, or null if its length is unknown.
export function progressOf(run) {
  return isNumber(run.examples) && run.total_examples > 0 ? Math.min(run.examples / run.total_examples, 1) : null;
}

// Renders the note next to the phase: what the run waits for, its outcome, or its scheduler's peer.
function renderNote(status, run, active, known) {
  const note = byId("run-note");
  let message = "";
  let href = null;
  if (active && run.waits_for) message = `Waiting for ${run.waits_for}.`;
  else if (!known && run.run !== undefined) {
    href = statusUrl(status, run.at);
    message = active ? `Its scheduler is on ${text(run.at)}. ` : `It has ended. Its scheduler was on ${text(run.at)}. `;
  } else if (!known) message = clientTables(status).length > 0 ? "" : "No run is in progress.";
  else if (run.phase === "finished") message = outcome(run);
  else if (isNumber(run.total_epochs)) {
    const total = run.total_epochs;
    const where = total > 0 ? `${count(Math.min(run.epochs + 1, total))} of ${count(total)}` : count(run.epochs + 1);
    const layer = run.pretraining ? `: pretraining ${text(run.pretraining)}` : "";
    message = active ? `Epoch ${where}${layer}` : `Its driver exited in epoch ${where}.`;
  }
  // Both times use the peer's clock, because the browser's may be skewed.
  if (!active && isNumber(run.ended) && isNumber(status.time)) message += ` That was ${duration(status.time - run.ended)} ago.`;
  show(note, message !== "");
  show(note.closest("section"), known || message !== "");
  write(child(note, 0, "span"), message);
  if (href !== null) {
    const link = child(note, 1, "a");
    link.setAttribute("href", href);
    write(link, "Open its status page");
  }
  trim(note, href === null ? 1 : 2);
}

function outcome(run) {
  const extent = `${count(run.epochs)} ${run.epochs === 1 ? "epoch" : "epochs"}`;
  const after = `Ended after ${extent} and ${duration(run.seconds)} of training`;
  const reason = run.stopped_because ? ` (${text(run.stopped_because)})` : "";
  const where = run.output ? ` Output is in ${text(run.output)}.` : "";
  return `${after}${reason}.${where}`;
}

function timeLeft(seconds) {
  if (!isNumber(seconds) || seconds <= 0) return "";
  return seconds < 10 ? "a few seconds left" : `about ${duration(seconds)} left`;
}

function epochNumbers(run) {
  const rate = run.samples_per_second;
  const ends = run.phase === "finished" || !(rate > 0) || run.total_examples === 0;
  const left = ends ? null : Math.max((run.total_examples - run.examples) / rate, 0);
  const validated = map(map(run.validation).best);
  const workers = Object.keys(map(run.workers)).filter((name) => !isSpare(run, name)).length;
  const entries = [
    ["Training time", duration(run.seconds), timeLeft(left)],
    ["Throughput", speed(rate), "examples per second"],
    ["Steps", count(run.steps), `by ${count(workers)} ${workers === 1 ? "worker" : "workers"}`],
  ];
  const tested = Object.entries(map(run.test_metrics));
  if (tested.length > 0) {
    if (isNumber(run.target_scale)) tested.unshift(["rmse", errorOf(run, run.test_metrics.loss)]);
    const [name, value] = tested.find(([key]) => key !== "loss") ?? tested[0];
    const others = tested.filter(([key]) => key !== name).map(([key, mean]) => `${label(key)} ${styleOf(key).format(mean)}`);
    entries.unshift([`Test ${label(name)}`, styleOf(name).format(value), others.join(", ")]);
  } else if (isNumber(map(validated.metrics).loss)) {
    entries.unshift(["Best validation", loss(validated.metrics.loss), `loss after epoch ${count(validated.epoch)}`]);
  } else {
    entries.unshift(["Epochs", count(run.epochs), run.total_epochs === 0 ? "done" : `of ${count(run.total_epochs)} done`]);
  }
  return entries;
}

// Returns how the workers cooperate. Synchronous steps are the default, and need no row of their own.
function modeNumbers(run) {
  const isAsync = run.consistency === "ssp" || run.consistency === "asp";
  if (!isAsync && !isNumber(run.local_steps)) return [];
  const { mean: staleness, bound } = map(run.staleness);
  const waits = isNumber(bound) ? `a lead of at most ${count(bound)} pushes` : isAsync ? "asynchronous" : "synchronous";
  return [
    ["Consistency", text(run.consistency).toUpperCase(), waits],
    ...(isNumber(run.local_steps) ? [["Local steps", count(run.local_steps), "between two exchanges"]] : []),
    ...(isNumber(run.drift) ? [["Drift", run.drift.toFixed(3), "of the weights' norm, in a cycle"]] : []),
    ...(isNumber(run.rate_factor) ? [["Rate factor", run.rate_factor.toFixed(2), "keeps the workers together"]] : []),
    ...(isAsync ? [["Staleness", mean(staleness), "pushes since the pull, on average"]] : []),
  ];
}

const label = (name) => name.replaceAll("_", " ").replace(/\b(roc|auc|f1|r2|r?mse|mae)\b/g, (word) => word.toUpperCase());
const capitalized = (words) => words.replace(/^./, (first) => first.toUpperCase());

// How a metric is formatted and scaled. Metrics that are not named here are plain numbers.
function styleOf(name) {
  if (name === "accuracy") return { format: percent, tick: (value) => `${short(100 * value)} %`, ceiling: 1 };
  return { format: loss, tick: short, floor: name === "loss" ? 0 : Infinity };
}

// Converts a regression's loss on its standardized label to the RMSE in the label's unit.
const errorOf = (run, value) => (isNumber(value) ? run.target_scale * Math.sqrt(value) : null);

// Returns one chart per metric that has a curve, then the learning rate.
function epochCharts(run) {
  const epoch = run.examples_per_epoch;
  const [training, validation] = [map(map(run.curves).training), map(map(run.curves).validation)];
  const points = (curve, values) => list(curve.examples).map((examples, index) => ({ x: examples / epoch, y: list(values)[index] }));
  const validated = map(map(map(run.validation).last).metrics);
  const charts = Object.keys({ loss: null, ...map(training.metrics), ...map(validation.metrics) }).map((name) => {
    const series = (split, curve, latest) => ({ name: split, points: points(curve, map(curve.metrics)[name]), latest: map(latest)[name] });
    const curves = [series("training", training, run.metrics)];
    if (isNumber(validated[name]) || Object.hasOwn(map(validation.metrics), name)) curves.push(series("validation", validation, validated));
    const title = name === "loss" && run.pretraining ? "reconstruction error" : label(name);
    return { name, title: capitalized(title), curves, ...styleOf(name) };
  });
  if (isNumber(run.target_scale)) {
    const error = (value) => errorOf(run, value);
    const curves = charts[0].curves.map(({ name, points, latest }) => ({ name, points: points.map(({ x, y }) => ({ x, y: error(y) })), latest: error(latest) }));
    charts.unshift({ ...charts[0], name: "error", title: "RMSE in the label's unit", curves });
  }
  const rate = [{ name: "rate", label: "now", points: points(training, training.learning_rate), latest: run.learning_rate }];
  charts.push({ name: "learning-rate", title: "Learning rate", curves: rate, format: short, tick: short, floor: 0 });
  return charts;
}

// Renders the latest values of the metrics for which the run's curves have no room.
function renderUncharted(run) {
  const validated = map(map(map(run.validation).last).metrics);
  const curves = Object.values(map(run.curves)).map((curve) => map(map(curve).metrics));
  const isCharted = (name) => name === "loss" || curves.some((curve) => Object.hasOwn(curve, name));
  const names = Object.keys({ ...map(run.metrics), ...validated }).filter((name) => !isCharted(name));
  show(byId("metrics-section"), names.length > 0);
  write(byId("metrics-count"), `${count(names.length)} without a chart`);
  const columns = [
    ["Metric", (name) => name],
    ["Training", (name) => styleOf(name).format(map(run.metrics)[name]), true],
    ["Validation", (name) => styleOf(name).format(validated[name]), true],
  ];
  table("metrics", columns, names, "No metrics.");
}

function renderCharts(charts) {
  charts.forEach((chart, index) => {
    const figure = child(byId("curves"), index, "figure");
    figure.id = `chart-${chart.name}`;
    draw(figure, chart);
  });
  trim(byId("curves"), charts.length);
}

const isSpare = (run, name) => Object.hasOwn(map(run.spares), name);

function spareState(spare) {
  const retry = isNumber(spare.retry_seconds) ? `; reconsidered in about ${duration(spare.retry_seconds)}` : "";
  return `spare: ${text(spare.reason)}${retry}`;
}

// Renders the workers in use with their states, followed by the spares and by those that left or were evicted.
function renderWorkers(run, status) {
  const stragglers = map(run.stragglers);
  const causes = map(run.eviction_causes);
  const disabled = new Set(list(run.disabled));
  const working = entries(run.workers).filter(([name]) => !isSpare(run, name)).map(([name, worker]) => {
    let state = run.phase !== "finished" ? "working" : run.status === "done" ? "done" : "ended";
    if (disabled.has(name)) state = "disabled";
    else if (run.phase !== "finished" && list(run.deferred).includes(name)) state = "waiting for the next epoch";
    else if (Object.hasOwn(stragglers, name)) state = `straggling: ${text(stragglers[name])}`;
    else if (run.phase !== "finished" && worker.seconds_since_contact > UNRESPONSIVE_AFTER) state = `unresponsive for ${duration(worker.seconds_since_contact)}`;
    return { name, worker, state };
  });
  const spares = entries(run.spares).map(([name, spare]) => ({ name, worker: map(map(run.workers)[name]), state: spareState(spare) }));
  const absent = Object.entries(map(run.evicted)).map(([name, reason]) => ({
    name,
    worker: {},
    state: (disabled.has(name) ? "disabled, " : "") + (causes[name] === "left" ? "left" : `evicted: ${text(reason)}`),
  }));
  const examples = entries(run.workers).reduce((total, [, worker]) => total + worker.examples, 0);
  const share = (value) => (isNumber(value) ? `${Math.round(100 * value)} %` : DASH);
  table(
    "workers",
    [
      ["Worker", ({ name }) => ({ text: name, href: statusUrl(status, name) })],
      ["Device", ({ worker }) => text(worker.device)],
      ["Examples", ({ worker }) => count(worker.examples), true],
      ["Share", ({ worker }) => share(worker.examples / examples), true],
      ["Examples/s", ({ worker }) => speed(worker.samples_per_second), true],
      ["State", ({ state }) => state],
    ],
    [...working, ...spares, ...absent],
    "No workers.",
  );
}

// Epochs, validations and successful checkpoints are routine, and are shown elsewhere on the page.
const isNotable = (event) => event.message && (event.kind !== "checkpoint" || event.error);

function renderEvents(run) {
  const events = list(run.events).map(map).filter(isNotable);
  eventList("events", events.map((event) => [clock(event.elapsed), text(event.message)]));
}

function renderDetails(run) {
  const pushes = map(run.pushes);
  const saved = map(run.checkpoint);
  const repeated = run.repeated_examples > 0 ? `, ${count(run.repeated_examples)} repeated` : "";
  descriptionList("run-facts", [
    ["Steps", count(run.steps)],
    ["Examples", `${count(run.examples)}${run.total_examples === 0 ? "" : ` of ${count(run.total_examples)}`}${repeated}`],
    ["Batch size", `${count(run.batch_size)} examples`],
    ["Consistency", text(run.consistency).toUpperCase()],
    ["Pushes", `${count(pushes.applied)}, ${count(pushes.duplicate)} duplicate, ${count(pushes.rejected)} rejected`],
    ["Attempt", count(run.attempt)],
    ["Last checkpoint", text(saved.error ?? saved.directory)],
    ["Directory", text(run.output)],
  ]);
}
