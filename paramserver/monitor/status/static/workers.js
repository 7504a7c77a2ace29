// Renders a run's workers: what each does, how fast, and how it has spent its time.

import { byId, child, show, table, write } from "/static/dom.js";
import { DASH, byName, count, isNumber, list, map, speed, statusUrl, text } from "/static/text.js";

const USES = ["compute", "network", "waiting"];
const MANY = 6; // more workers than this get a column of the page to themselves
const KINDS = new Map([
  ...["training", "validating", "testing"].map((state) => [state, "good"]),
  ...["straggling", "unresponsive", "evicted"].map((state) => [state, "bad"]),
]);

const whole = (part) => (isNumber(part) ? `${Math.round(100 * part)} %` : DASH);

// Returns the part of the time of each of USES, or null if none has been reported.
function sharesOf(time) {
  const seconds = USES.map((use) => (map(time)[use] > 0 ? time[use] : 0));
  const total = seconds.reduce((a, b) => a + b);
  return total > 0 ? seconds.map((part) => part / total) : null;
}

function drawBar(bar, shares) {
  bar.className = "bar";
  bar.setAttribute("role", "img");
  bar.title = USES.map((use, index) => `${whole(shares[index])} ${use}`).join(", ");
  USES.forEach((use, index) => {
    const segment = child(bar, index, "span");
    segment.className = use;
    segment.style.flexGrow = 100 * shares[index];
    show(segment, shares[index] > 0);
  });
}

export function renderWorkers(status, overview, run) {
  const workers = list(overview.workers).map(map).sort((a, b) => byName.compare(a.name, b.name));
  show(byId("workers-section"), run.phase !== undefined);
  byId("first-screen").classList.toggle("many", workers.length > MANY);
  const times = map(run.time_breakdown);
  const total = sharesOf(times.total);
  show(byId("time"), total !== null);
  USES.forEach((use, index) => write(byId(`time-${use}`), `${whole(total?.[index])} ${use}`));
  const time = ({ name }) => {
    const shares = sharesOf(map(times.workers)[name]);
    return shares === null ? DASH : { draw: (bar) => drawBar(bar, shares) };
  };
  table(
    "workers",
    [
      ["Worker", ({ name }) => ({ text: text(name), href: statusUrl(status, name) })],
      ["State", ({ state, reason }) => ({ text: text(state), kind: KINDS.get(state) ?? "muted", mark: reason ?? "" })],
      ["Examples/s", (worker) => speed(worker.examples_per_second), true],
      ["Examples", (worker) => count(worker.examples), true],
      ["Share", (worker) => whole(worker.share), true],
      ["Time", time],
    ],
    workers,
    "No workers.",
  );
}
