// Renders how each worker spent its training time, as stacked bars with the shares as text.

import { child, byId, show, trim, write } from "/static/dom.js";
import { duration, entries, isNumber, map } from "/static/text.js";

const USES = ["compute", "network", "waiting"];

const secondsOf = (time) => USES.map((use) => (isNumber(time[use]) && time[use] > 0 ? time[use] : 0));
const sum = (values) => values.reduce((a, b) => a + b, 0);

export function renderTime(run) {
  const { total, workers } = map(run.time_breakdown);
  const named = entries(workers);
  const rows = [...(named.length > 1 ? [["All workers", map(total)]] : []), ...named]
    .map(([name, time]) => [name, secondsOf(time)])
    .filter(([, seconds]) => sum(seconds) > 0);
  show(byId("time-section"), rows.length > 0);
  rows.forEach(([name, seconds], index) => renderRow(child(byId("time"), index, "div"), name, seconds));
  trim(byId("time"), rows.length);
}

function renderRow(row, name, seconds) {
  write(child(row, 0, "dt"), name);
  const values = child(row, 1, "dd");
  const bar = child(values, 0, "span");
  bar.className = "bar";
  bar.setAttribute("aria-hidden", "true"); // the text next to it says the same
  USES.forEach((use, index) => {
    const share = seconds[index] / sum(seconds);
    const segment = child(bar, index, "span");
    segment.className = use;
    segment.style.flexGrow = 100 * share;
    segment.title = `${use}: ${duration(seconds[index])}`;
    show(segment, share > 0);
    const label = child(values, index + 1, "span");
    label.className = "share";
    write(label, `${Math.round(100 * share)} % ${use}`);
  });
}
