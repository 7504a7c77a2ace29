// Renders the explanation of a run's speed: what limits a step, what would help, and what each host adds.

import { byId, show, table, write } from "/static/dom.js";
import { DASH, capitalized, count, isNumber, list, map, text } from "/static/text.js";

const sentence = (words) => `${capitalized(text(words))}.`;

function gain({ speedup }) {
  if (!isNumber(speedup)) return DASH;
  const percent = Math.round(100 * (speedup - 1));
  return `${percent < 0 ? "−" : "+"}${count(Math.abs(percent))} %`;
}

export function renderSpeed(overview, run) {
  const speed = isNumber(overview.examples_per_second) ? map(run.speed) : {};
  show(byId("speed-section"), Boolean(speed.message));
  write(byId("speed-limit"), sentence(speed.message));
  const advice = map(speed.advice);
  show(byId("speed-advice"), Boolean(advice.message));
  write(byId("speed-advice"), sentence(advice.message));
  const hosts = list(speed.hosts).map(map);
  show(byId("speed-hosts"), hosts.length > 0);
  const columns = [
    ["Host of", (host) => text(host.name)],
    ["Estimated speed that it adds", gain, true],
  ];
  table("speed-hosts", columns, hosts, "No hosts.");
}
