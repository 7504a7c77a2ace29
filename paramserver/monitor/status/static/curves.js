// Draws line charts over epochs or versions as SVG, with the latest values in the caption.

import { child, trim, write } from "/static/dom.js";
import { isNumber, short } from "/static/text.js";

const LEFT = 52;
const RIGHT = 8;
const TOP = 8;
const BOTTOM = 24;
const MAX_DOTS = 24;
const LOGARITHMIC_FROM = 10; // the ratio of the largest to the smallest value

function svgElement(name, attributes, text = "") {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.textContent = text;
  return element;
}

// Returns about five round tick values between low and high.
function ticks(low, high) {
  const rough = (high - low) / 5;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough * 0.999);
  const result = [];
  for (let at = Math.ceil(low / step - 1e-9); at * step <= high + step * 1e-9; at += 1) result.push(at * step + 0); // not -0
  return result;
}

// Returns up to about six round tick values for a logarithmic axis.
function logarithmicTicks(low, high) {
  const [first, last] = [Math.floor(Math.log10(low)), Math.floor(Math.log10(high))];
  const decades = Math.log10(high / low);
  const factors = decades <= 2 ? [1, 2, 5] : decades <= 3 ? [1, 3] : [1];
  const result = [];
  for (let power = first; power <= last; power += Math.ceil(decades / 6)) result.push(...factors.map((factor) => factor * 10 ** power));
  return result.filter((value) => value >= low && value <= high);
}

// Returns the y axis for some values: its ticks, and a function from a value to its height from 0 to 1.
// A loss falls by orders of magnitude, and on a linear axis all but its start would look flat.
function axisOf(values, { floor = Infinity, ceiling = -Infinity, mayBeLogarithmic = false }) {
  const least = Math.min(...values.filter((value) => value > 0));
  let low = Math.min(floor, ...values);
  let high = Math.max(ceiling, ...values);
  if (mayBeLogarithmic && low >= 0 && high >= LOGARITHMIC_FROM * least) {
    const height = (value) => Math.log(Math.max(value, least) / least) / Math.log(high / least);
    return { ticks: logarithmicTicks(least, high), height, isLogarithmic: true };
  }
  if (low === high) [low, high] = low === 0 ? [0, 1] : [low - Math.abs(low) / 2, high + Math.abs(high) / 2];
  return { ticks: ticks(low, high), height: (value) => (value - low) / (high - low), isLogarithmic: false };
}

// Splits points into line segments at missing values.
function segments(points) {
  const result = [[]];
  for (const point of points) {
    if (isNumber(point.x) && isNumber(point.y)) result.at(-1).push(point);
    else if (result.at(-1).length > 0) result.push([]);
  }
  return result.filter((segment) => segment.length > 0);
}

// Renders the title, and each curve's name and latest value.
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

// Draws curves, each {name, points: [{x, y}], latest, label}, whose name
// selects the color. A linear y axis extends at least down to `floor` and up to `ceiling`.
export function draw(figure, { title, curves, format, tick, ...scale }) {
  const lines = curves.map((curve) => ({ ...curve, segments: segments(curve.points) }));
  const all = lines.flatMap((line) => line.segments.flat());
  caption(figure, title, curves, format);
  const plot = child(figure, 1, "div");
  plot.className = all.length === 0 ? "plot empty" : "plot";
  if (all.length === 0) {
    write(plot, "No data yet.");
    return;
  }
  const { clientWidth: width, clientHeight: height } = plot;
  const axis = axisOf(all.map((point) => point.y), scale);
  const first = Math.min(...all.map((point) => point.x));
  const last = Math.max(...all.map((point) => point.x));
  const start = first < last / 4 || first === last ? 0 : first;
  const end = last > start ? last : start + 1;
  const toX = (x) => (LEFT + ((x - start) / (end - start)) * (width - LEFT - RIGHT)).toFixed(1);
  const toY = (y) => (height - BOTTOM - axis.height(y) * (height - BOTTOM - TOP)).toFixed(1);

  const parts = [];
  for (const y of axis.ticks) {
    parts.push(svgElement("line", { class: "grid", x1: LEFT, x2: width - RIGHT, y1: toY(y), y2: toY(y) }));
    parts.push(svgElement("text", { x: LEFT - 7, y: Number(toY(y)) + 4, "text-anchor": "end" }, tick(y)));
  }
  if (axis.isLogarithmic) parts.push(svgElement("text", { x: width - RIGHT, y: TOP + 12, "text-anchor": "end" }, "log scale"));
  parts.push(svgElement("text", { x: 0, y: height - 6, "text-anchor": "start" }, "epoch"));
  for (const x of ticks(start, end)) {
    const atEdge = Number(toX(x)) > width - 20;
    parts.push(svgElement("text", { x: atEdge ? width - RIGHT : toX(x), y: height - 6, "text-anchor": atEdge ? "end" : "middle" }, short(x)));
  }
  for (const line of lines) {
    for (const segment of line.segments) {
      const points = segment.map((point) => `${toX(point.x)},${toY(point.y)}`).join(" ");
      parts.push(svgElement("polyline", { class: line.name, points }));
      if (line.name !== "validation" && segment.length > 1) continue;
      const dots = segment.length <= MAX_DOTS ? segment : segment.slice(-1);
      for (const point of dots) parts.push(svgElement("circle", { class: line.name, cx: toX(point.x), cy: toY(point.y), r: 2.5 }));
    }
  }
  const descriptions = lines.map((line) => {
    const values = line.segments.flat();
    return values.length > 0 ? `${line.label ?? line.name}: from ${format(values[0].y)} to ${format(values.at(-1).y)}` : "";
  });
  const svg = figure.querySelector("svg") ?? svgElement("svg", { role: "img" });
  svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
  svg.setAttribute("aria-label", `${title} by epoch. ${descriptions.filter(Boolean).join("; ")}.`);
  svg.replaceChildren(...parts);
  if (svg.parentElement !== plot) plot.replaceChildren(svg);
}
