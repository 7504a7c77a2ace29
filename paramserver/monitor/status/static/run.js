// Renders a run: its state, key numbers, charts and events. The peer has decided the state; see overview.py.
// Every value comes from a peer, may be missing, and is only inserted as text.

import { draw } from "/static/curves.js";
import { child, descriptionList, byId, eventList, show, table, trim, write } from "/static/dom.js";
import { renderSpeed } from "/static/speed.js";
import { capitalized, clientTables, clock, count, counted, duration, isNumber, list, loss, map, mean, percent, short, speed, text, timeOfDay } from "/static/text.js";
import { renderWorkers } from "/static/workers.js";

const KINDS = new Map(Object.entries({ done: "good", stopped: "muted", ended: "muted", waiting: "warn", unreachable: "bad", failed: "bad", offline: "bad" }));

// Returns the status of the current run, or else of the previous one.
const runOf = (status) => map(status.run ?? status.last_run);

export function renderRun(status) {
  const overview = map(status.overview);
  const run = runOf(status);
  const named = overview.name !== undefined;
  const known = run.phase !== undefined;
  const kind = KINDS.get(overview.state) ?? "";
  show(byId("run-card"), named || clientTables(status).length === 0);
  show(byId("run-state"), named);
  write(byId("run-state"), text(overview.state));
  byId("run-state").dataset.kind = byId("run-progress").dataset.kind = kind;
  write(byId("run-note"), named ? note(overview, status.peer ? status.time : null) : "No run is in progress.");
  write(byId("run-percent"), percentOf(overview));
  show(byId("run-error"), Boolean(overview.error));
  write(byId("run-error"), text(overview.error));
  show(byId("run-progress"), isNumber(overview.progress));
  byId("run-progress").value = isNumber(overview.progress) ? overview.progress : 0;
  for (const part of ["run-numbers", "run-section"]) show(byId(part), known);
  descriptionList("run-numbers", known ? keyNumbers(status, overview, run) : []);
  renderWorkers(status, overview, run);
  renderEvents(run);
  renderSpeed(overview, run);
  renderUncharted(run);
  renderDetails(overview, run);
}

export const percentOf = ({ state, progress }) => (isNumber(progress) && state !== "done" ? `${Math.floor(100 * progress)} %` : "");

// Both times are the peer's, because the browser's clock may be skewed. A page that gets no more updates has no `now`.
function note({ message, ended, output }, now) {
  if (!isNumber(ended)) return capitalized(text(message));
  const where = output ? ` Output is in ${text(output)}.` : "";
  const ago = isNumber(now) ? `, ${duration(Math.max(now - ended, 0))} ago` : "";
  return `${capitalized(text(message))}. That was at ${timeOfDay(ended)}${ago}.${where}`;
}

function timeLeft(seconds) {
  if (!isNumber(seconds)) return "";
  return seconds < 10 ? "a few seconds left" : `about ${duration(seconds)} left`;
}

function keyNumbers(status, overview, run) {
  const { age, saved } = map(map(map(status.health).checkpoints)[overview.name]);
  const rate = overview.examples_per_second;
  return [
    ...qualityNumbers(overview, run),
    ["Throughput", speed(rate), isNumber(rate) ? "examples/s on average" : ""],
    ["Training time", duration(run.seconds), timeLeft(overview.seconds_left)],
    ["Steps", count(run.steps), isNumber(run.local_steps) ? `${counted(run.local_steps, "local step")} per cycle` : ""],
    ["Consistency", text(run.consistency).toUpperCase(), consistencyNote(run)],
    ...(isNumber(age) ? [["Last checkpoint", saved ? `${duration(age)} ago` : "none", saved ? "" : `for ${duration(age)}`]] : []),
  ];
}

// Returns the test result or else the best validation, if there is one.
function qualityNumbers(overview, run) {
  const tested = Object.entries(map(run.test_metrics));
  if (tested.length > 0) {
    if (isNumber(overview.target_scale)) tested.unshift(["rmse", errorOf(overview, run.test_metrics.loss)]);
    const [name, value] = tested.find(([key]) => key !== "loss") ?? tested[0];
    const others = tested.filter(([key]) => key !== name).map(([key, mean]) => `${label(key)} ${styleOf(key).format(mean)}`);
    return [[`Test ${label(name)}`, styleOf(name).format(value), others.join(", ")]];
  }
  const { metrics, epoch } = map(map(run.validation).best);
  return isNumber(map(metrics).loss) ? [["Best validation", loss(metrics.loss), `loss after epoch ${count(epoch)}`]] : [];
}

function consistencyNote(run) {
  if (run.consistency !== "ssp" && run.consistency !== "asp") return run.local_steps > 1 ? "local steps, averaged" : "synchronous";
  const { mean: staleness, bound } = map(run.staleness);
  return `staleness ${mean(staleness)}${isNumber(bound) ? `, lead ≤ ${count(bound)}` : ""}`;
}

const label = (name) => name.replaceAll("_", " ").replace(/\b(roc|auc|f1|r2|r?mse|mae)\b/g, (word) => word.toUpperCase());

// How a metric is formatted and scaled. Metrics that are not named here are plain numbers.
function styleOf(name) {
  if (name === "accuracy") return { format: percent, tick: (value) => `${short(100 * value)} %`, ceiling: 1 };
  return { format: loss, tick: short, floor: name === "loss" ? 0 : Infinity, mayBeLogarithmic: name === "loss" };
}

// Converts a regression's loss on its standardized label to the RMSE in the label's unit.
const errorOf = (overview, value) => (isNumber(value) ? overview.target_scale * Math.sqrt(value) : null);

// Returns one chart per metric that has a curve, the loss first, then the learning rate.
function epochCharts(overview, run) {
  const epoch = run.examples_per_epoch;
  const [training, validation] = [map(map(run.curves).training), map(map(run.curves).validation)];
  const points = (curve, values) => list(curve.examples).map((examples, index) => ({ x: examples / epoch, y: list(values)[index] }));
  const validated = map(map(map(run.validation).last).metrics);
  const charts = Object.keys({ loss: null, ...map(training.metrics), ...map(validation.metrics) }).map((name) => {
    const series = (split, curve, latest) => ({ name: split, points: points(curve, map(curve.metrics)[name]), latest: map(latest)[name] });
    const curves = [series("training", training, run.metrics)];
    if (run.status === "stopped" && run.epochs > 0) curves[0].label = "in the last whole epoch";
    if (isNumber(validated[name]) || Object.hasOwn(map(validation.metrics), name)) curves.push(series("validation", validation, validated));
    const title = name === "loss" && run.pretraining ? "reconstruction error" : label(name);
    return { name, title: capitalized(title), curves, ...styleOf(name) };
  });
  if (isNumber(overview.target_scale)) {
    const error = (value) => errorOf(overview, value);
    const curves = charts[0].curves.map(({ name, points, latest }) => ({ name, points: points.map(({ x, y }) => ({ x, y: error(y) })), latest: error(latest) }));
    charts.splice(1, 0, { ...charts[0], name: "error", title: "RMSE in the label's unit", curves });
  }
  const rate = [{ name: "rate", label: "latest", points: points(training, training.learning_rate), latest: run.learning_rate }];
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

// Draws the charts in the room that the rest of the page has left them.
export function renderCharts(status) {
  const run = runOf(status);
  const [first, ...others] = epochCharts(map(status.overview), run);
  const hasCurves = list(map(map(run.curves).training).examples).length > 0;
  show(byId("chart-loss"), run.phase !== undefined);
  show(byId("curves"), hasCurves);
  const figures = others.map((chart, index) => Object.assign(child(byId("curves"), index, "figure"), { id: `chart-${chart.name}` }));
  trim(byId("curves"), others.length);
  draw(byId("chart-loss"), first);
  others.forEach((chart, index) => draw(figures[index], chart));
}

// Epochs, validations and successful checkpoints are routine, and are shown elsewhere on the page.
const isNotable = (event) => event.message && (event.kind !== "checkpoint" || event.error);

function renderEvents(run) {
  const events = list(run.events).map(map).filter(isNotable);
  eventList("events", events.map((event) => [clock(event.elapsed), text(event.message)]));
}

function renderDetails(overview, run) {
  const pushes = map(run.pushes);
  const saved = map(run.checkpoint);
  const repeated = run.repeated_examples > 0 ? `, ${count(run.repeated_examples)} repeated` : "";
  descriptionList("run-facts", [
    ["Examples", `${count(run.examples)}${run.total_examples === 0 ? "" : ` of ${count(run.total_examples)}`}${repeated}`],
    ["Batch size", `${count(run.batch_size)} examples`],
    ...(isNumber(run.drift) ? [["Drift", `${run.drift.toFixed(3)} of the weights' norm in a cycle`]] : []),
    ...(isNumber(run.rate_factor) ? [["Rate factor", run.rate_factor.toFixed(2)]] : []),
    ["Pushes", `${count(pushes.applied)}, ${count(pushes.duplicate)} duplicate, ${count(pushes.rejected)} rejected`],
    ["Attempt", count(run.attempt)],
    ["Last checkpoint", text(saved.error ?? saved.directory)],
    ["Directory", text(overview.output)],
  ]);
}
