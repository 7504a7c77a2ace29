// Draws curves over the epochs of a run, as SVG with a caption that has their latest values.

import { child, trim, write } from "/static/dom.js";
import { isNumber, short } from "/static/text.js";

const WIDTH = 340;
const HEIGHT = 168;
const LEFT = 46;
const RIGHT = 8;
const TOP = 8;
const BOTTOM = 24;
const MAX_DOTS = 24;

function shape(name, attributes, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.textContent = text;
  return made;
}

// Round values from low to high, five or a few less.
function ticks(low, high) {
  const rough = (high - low) / 5;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough * 0.999);
  const found = [];
  for (let at = Math.ceil(low / step - 1e-9); at * step <= high + step * 1e-9; at += 1) found.push(at * step + 0); // not -0
  return found;
}

// Points with numbers only; a gap in the values is a gap in the line.
function pieces(points) {
  const found = [[]];
  for (const point of points) {
    if (isNumber(point.x) && isNumber(point.y)) found.at(-1).push(point);
    else if (found.at(-1).length > 0) found.push([]);
  }
  return found.filter((piece) => piece.length > 0);
}

// The caption: the title, and for each curve its name and latest value.
function caption(figure, title, curves, format) {
  const element = child(figure, 0, "figcaption");
  write(child(element, 0, "h2"), title);
  curves.forEach(({ name, latest, label = name }, index) => {
    const entry = child(element, index + 1, "span");
    entry.className = `key ${name}`;
    write(child(entry, 0, "b"), format(latest));
    write(child(entry, 1, "span"), label);
  });
  trim(element, curves.length + 1);
}

// Draw curves, each {name, points: [{x, y}], latest, label}, where x is in epochs and the name gives the
// colour. `floor` and `ceiling` bound the scale if the values are within them.
export function draw(figure, { title, curves, format, tick, floor = Infinity, ceiling = -Infinity }) {
  const lines = curves.map((curve) => ({ ...curve, pieces: pieces(curve.points) }));
  const all = lines.flatMap((line) => line.pieces.flat());
  caption(figure, title, curves, format);
  if (all.length === 0) {
    const empty = child(figure, 1, "p");
    empty.className = "empty";
    write(empty, "Nothing to draw yet.");
    return;
  }
  const ys = all.map((point) => point.y);
  let low = Math.min(floor, ...ys);
  let high = Math.max(ceiling, ...ys);
  if (low === high) [low, high] = low === 0 ? [0, 1] : [low - Math.abs(low) / 2, high + Math.abs(high) / 2];
  const first = Math.min(...all.map((point) => point.x));
  const last = Math.max(...all.map((point) => point.x));
  const start = first < last / 4 || first === last ? 0 : first;
  const end = last > start ? last : start + 1;
  const toX = (x) => (LEFT + ((x - start) / (end - start)) * (WIDTH - LEFT - RIGHT)).toFixed(1);
  const toY = (y) => (HEIGHT - BOTTOM - ((y - low) / (high - low)) * (HEIGHT - BOTTOM - TOP)).toFixed(1);

  const parts = [];
  for (const y of ticks(low, high)) {
    parts.push(shape("line", { class: "grid", x1: LEFT, x2: WIDTH - RIGHT, y1: toY(y), y2: toY(y) }));
    parts.push(shape("text", { x: LEFT - 7, y: Number(toY(y)) + 4, "text-anchor": "end" }, tick(y)));
  }
  parts.push(shape("text", { x: LEFT - 12, y: HEIGHT - 6, "text-anchor": "end" }, "epoch"));
  for (const x of ticks(start, end)) {
    const atEdge = Number(toX(x)) > WIDTH - 20;
    parts.push(shape("text", { x: atEdge ? WIDTH - RIGHT : toX(x), y: HEIGHT - 6, "text-anchor": atEdge ? "end" : "middle" }, short(x)));
  }
  for (const line of lines) {
    for (const piece of line.pieces) {
      const points = piece.map((point) => `${toX(point.x)},${toY(point.y)}`).join(" ");
      parts.push(shape("polyline", { class: line.name, points }));
      if (line.name !== "validation" && piece.length > 1) continue;
      const dots = piece.length <= MAX_DOTS ? piece : piece.slice(-1);
      for (const point of dots) parts.push(shape("circle", { class: line.name, cx: toX(point.x), cy: toY(point.y), r: 2.5 }));
    }
  }
  const told = lines.map((line) => {
    const known = line.pieces.flat();
    return known.length > 0 ? `${line.label ?? line.name}: ${format(known[0].y)} at first, ${format(known.at(-1).y)} at last` : "";
  });
  const svg = figure.querySelector("svg") ?? shape("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img" });
  svg.setAttribute("aria-label", `${title} by epoch. ${told.filter(Boolean).join("; ")}.`);
  svg.replaceChildren(...parts);
  if (svg.parentElement !== figure) figure.append(svg);
  figure.querySelector("p")?.remove();
}
