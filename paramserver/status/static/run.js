// Shows a run: what it does or how it ended, its curves, its workers, its events.
// Every value comes from a peer, may be missing, and enters the page as text only.

import { draw } from "/static/curves.js";
import { child, facts, page, show, table, trim, write } from "/static/dom.js";
import { DASH, clock, count, duration, entries, isNumber, list, loss, map, mean, pageOf, percent, short, text } from "/static/text.js";

const SILENT = 3; // seconds without a word after which a worker's silence is shown

const WORDS = {
  initialize: "starting",
  train: "training",
  validate: "validating",
  evaluate: "testing",
  finished: "finished",
};

// The run's phase in one word, and its kind for the colour: quiet, good, bad or none.
function phaseOf(run, here) {
  if (run.status && run.status !== "running") {
    const kinds = { done: "good", stopped: "quiet", failed: "bad" };
    return [String(run.status), Object.hasOwn(kinds, run.status) ? kinds[run.status] : ""];
  }
  if (!here) return ["ended early", "quiet"];
  if (run.waits_for) return ["waiting", "quiet"];
  return [Object.hasOwn(WORDS, run.phase) ? WORDS[run.phase] : text(run.phase), ""];
}

// A run of a status document: the one under way, or else the last one.
export function runOf(status) {
  const here = status.run !== null && status.run !== undefined;
  return [map(here ? status.run : status.last_run), here];
}

export function renderRun(status) {
  const [run, here] = runOf(status);
  const known = run.phase !== undefined;
  const named = known || Boolean(run.waits_for);
  show(page("run-phase"), named);
  show(page("run-percent"), known);
  for (const part of ["run", "workers-part", "run-part"]) show(page(part), known);
  show(page("curves"), known && list(map(map(run.curves).training).examples).length > 0);
  show(page("run-error"), Boolean(run.error));
  write(page("run-error"), text(run.error));
  const [word, kind] = phaseOf(run, here);
  write(page("run-phase"), word);
  page("run-phase").dataset.kind = kind;
  renderNote(status, run, here, known);
  renderEvents(run);
  if (!known) return;

  const done = run.status === "done"; // early stopping may have ended it long before its last epoch
  const share = done ? 1 : shareOf(run);
  page("run-progress").value = share;
  page("run-progress").dataset.kind = kind;
  write(page("run-percent"), done ? "" : `${Math.floor(100 * share)} %`);
  renderNumbers(run);
  renderCurves(run);
  renderWorkers(run, status);
  renderFacts(run);
}

export function shareOf(run) {
  return isNumber(run.examples) && run.total_examples > 0 ? Math.min(run.examples / run.total_examples, 1) : 0;
}

// The sentence beside the phase: what the run waits for, how it ended, or where it is.
function renderNote(status, run, here, known) {
  const note = page("run-note");
  let words = "";
  let href = null;
  if (here && run.waits_for) words = `Waiting for ${run.waits_for}.`;
  else if (!known && run.run !== undefined) {
    href = pageOf(status, run.at);
    words = here ? `Its scheduler is on ${text(run.at)}. ` : `It has ended. Its scheduler was on ${text(run.at)}. `;
  } else if (!known) words = "No run is under way.";
  else if (run.phase === "finished") words = outcome(run);
  else if (isNumber(run.total_epochs)) {
    const where = `${count(Math.min(run.epochs + 1, run.total_epochs))} of ${count(run.total_epochs)}`;
    const layer = run.pretraining ? `: pretraining ${text(run.pretraining)}` : "";
    words = here ? `Epoch ${where}${layer}` : `Its driver left it in epoch ${where}.`;
  }
  // Both times are of the peer's clock: the browser's may differ.
  if (!here && isNumber(run.ended) && isNumber(status.time)) words += ` That was ${duration(status.time - run.ended)} ago.`;
  show(note, words !== "");
  write(child(note, 0, "span"), words);
  if (href !== null) {
    const link = child(note, 1, "a");
    link.setAttribute("href", href);
    write(link, "Look at it there");
  }
  trim(note, href === null ? 1 : 2);
}

function outcome(run) {
  const after = `Ended after ${count(run.epochs)} ${run.epochs === 1 ? "epoch" : "epochs"} and ${duration(run.seconds)} of training`;
  const why = run.stopped_because ? ` (${text(run.stopped_because)})` : "";
  const where = run.output ? ` Its files are in ${text(run.output)}.` : "";
  return `${after}${why}.${where}`;
}

function timeLeft(seconds) {
  if (!isNumber(seconds) || seconds <= 0) return "";
  return seconds < 10 ? "a few seconds left" : `about ${duration(seconds)} left`;
}

function renderNumbers(run) {
  const rate = run.samples_per_second;
  const ends = run.phase === "finished" || !(rate > 0);
  const left = ends ? null : Math.max((run.total_examples - run.examples) / rate, 0);
  const validated = map(map(run.validation).best);
  const workers = Object.keys(map(run.workers)).length;
  const entries = [
    ["Time in training", duration(run.seconds), timeLeft(left)],
    ["Speed", count(rate), "examples per second"],
    ["Steps", count(run.steps), `by ${count(workers)} ${workers === 1 ? "worker" : "workers"}`],
  ];
  const tested = Object.entries(map(run.test_metrics));
  if (tested.length > 0) {
    const [name, value] = tested.find(([key]) => key !== "loss") ?? tested[0];
    const others = tested.filter(([key]) => key !== name).map(([key, mean]) => `${label(key)} ${styleOf(key).format(mean)}`);
    entries.unshift([`Test ${label(name)}`, styleOf(name).format(value), others.join(", ")]);
  } else if (isNumber(map(validated.metrics).loss)) {
    entries.unshift(["Best validation", loss(validated.metrics.loss), `loss after epoch ${count(validated.epoch)}`]);
  } else {
    entries.unshift(["Epochs", count(run.epochs), `of ${count(run.total_epochs)} done`]);
  }
  facts("run-numbers", entries);
}

const label = (name) => name.replaceAll("_", " ");

// How a metric is formatted and scaled. Metrics that are not named here are plain numbers.
function styleOf(name) {
  if (name === "accuracy") return { format: percent, tick: (value) => `${short(100 * value)} %`, ceiling: 1 };
  return { format: loss, tick: short, floor: name === "loss" ? 0 : Infinity };
}

// Draws one chart per metric that the run reports, then the learning rate.
function renderCurves(run) {
  const epoch = run.total_examples / run.total_epochs;
  const [training, validation] = [map(map(run.curves).training), map(map(run.curves).validation)];
  const points = (curve, values) => list(curve.examples).map((examples, index) => ({ x: examples / epoch, y: list(values)[index] }));
  const validated = map(map(map(run.validation).last).metrics);
  const charts = Object.keys({ loss: null, ...map(training.metrics), ...validated }).map((name) => {
    const series = (split, curve, latest) => ({ name: split, points: points(curve, map(curve.metrics)[name]), latest: map(latest)[name] });
    const curves = [series("training", training, run.metrics)];
    if (isNumber(validated[name])) curves.push(series("validation", validation, validated));
    const title = name === "loss" && run.pretraining ? "reconstruction error" : label(name);
    return { name, title: title.replace(/^./, (first) => first.toUpperCase()), curves, ...styleOf(name) };
  });
  const rate = [{ name: "rate", label: "now", points: points(training, training.learning_rate), latest: run.learning_rate }];
  charts.push({ name: "learning-rate", title: "Learning rate", curves: rate, format: short, tick: short, floor: 0 });
  charts.forEach((chart, index) => {
    const figure = child(page("curves"), index, "figure");
    figure.id = `chart-${chart.name}`;
    draw(figure, chart);
  });
  trim(page("curves"), charts.length);
}

// A worker's state in words; those that are gone are listed below the others.
function renderWorkers(run, status) {
  const late = map(run.stragglers);
  const left = new Set(list(run.left));
  const here = entries(run.workers).map(([name, worker]) => {
    let state = run.phase !== "finished" ? "working" : run.status === "done" ? "done" : "ended";
    if (Object.hasOwn(late, name)) state = `straggling: ${text(late[name])}`;
    else if (run.phase !== "finished" && worker.seconds_since_contact > SILENT) state = `silent for ${duration(worker.seconds_since_contact)}`;
    return { name, worker, state };
  });
  const gone = Object.entries(map(run.evicted)).map(([name, why]) => ({
    name,
    worker: {},
    state: left.has(name) ? "left" : `evicted: ${text(why)}`,
  }));
  table(
    "workers",
    [
      ["Worker", ({ name }) => ({ text: name, href: pageOf(status, name) })],
      ["Device", ({ worker }) => text(worker.device)],
      ["Examples", ({ worker }) => count(worker.examples), true],
      ["Examples/s", ({ worker }) => count(worker.samples_per_second), true],
      ["State", ({ state }) => state],
    ],
    [...here, ...gone],
    "No worker is here.",
  );
}

function renderEvents(run) {
  const events = list(run.events).map(map).filter((event) => event.message).reverse();
  show(page("events-part"), events.length > 0);
  events.forEach((event, index) => {
    const entry = child(page("events"), index, "li");
    write(child(entry, 0, "span"), clock(event.elapsed));
    write(child(entry, 1, "span"), text(event.message));
  });
  trim(page("events"), events.length);
}

function renderFacts(run) {
  const staleness = map(run.staleness);
  const pushes = map(run.pushes);
  const saved = map(run.checkpoint);
  const repeated = run.repeated_examples > 0 ? `, ${count(run.repeated_examples)} repeated` : "";
  facts("run-facts", [
    ["Steps", count(run.steps)],
    ["Examples", `${count(run.examples)} of ${count(run.total_examples)}${repeated}`],
    ["Minibatch", `${count(run.batch_size)} examples`],
    ["Consistency", text(run.consistency)],
    ["Staleness", isNumber(staleness.mean) ? `${mean(staleness.mean)} steps in the mean, ${count(staleness.max)} at most` : DASH],
    ["Pushes", `${count(pushes.applied)}, ${count(pushes.duplicate)} duplicate, ${count(pushes.refused)} refused`],
    ["Attempt", count(run.attempt)],
    ["Last checkpoint", text(saved.error ?? saved.folder)],
    ["Folder", text(run.output)],
  ]);
}
