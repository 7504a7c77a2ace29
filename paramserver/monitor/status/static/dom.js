// DOM helpers. Unchanged elements are reused, so that text selection and focus survive updates.
// Values come from peers and are untrusted, so they are only inserted as text.

import { DASH } from "/static/text.js";

export const byId = (id) => document.getElementById(id);

export function write(element, value) {
  if (element.textContent !== value) element.textContent = value;
}

export function show(element, shown) {
  if (element.hidden === shown) element.hidden = !shown;
}

export function child(parent, index, tag) {
  const existing = parent.children[index];
  if (existing && existing.localName === tag) return existing;
  const created = document.createElement(tag);
  if (existing) existing.replaceWith(created);
  else parent.append(created);
  return created;
}

export function trim(parent, length) {
  while (parent.children.length > length) parent.lastElementChild.remove();
}

// Gives a parent one child for each key, and returns them. A child keeps its key, so that the focus
// stays on the same peer when others come and go.
export function keyedChildren(parent, keys, tag) {
  const seen = new Map();
  const unique = keys.map((key) => `${seen.set(key, (seen.get(key) ?? 0) + 1).get(key)} ${key}`);
  const wanted = new Set(unique);
  for (const element of [...parent.children]) if (!wanted.has(element.dataset.key)) element.remove();
  const existing = new Map([...parent.children].map((element) => [element.dataset.key, element]));
  let next = parent.firstElementChild;
  return unique.map((key) => {
    const element = existing.get(key) ?? document.createElement(tag);
    element.dataset.key = key;
    if (element === next) next = next.nextElementSibling;
    else parent.insertBefore(element, next);
    return element;
  });
}

// Renders a cell from a string, or from {text, href, mark, kind, draw}: a link, a note after the text, the
// color of a dot before it, and a function that fills the cell instead are all optional.
export function cell(element, value) {
  const { text = value, href = null, mark = "", kind = "", draw = null } = typeof value === "object" ? value : {};
  const inner = child(element, 0, draw !== null ? "div" : href === null ? "span" : "a");
  if (href !== null && inner.getAttribute("href") !== href) inner.setAttribute("href", href);
  if (kind !== "") inner.dataset.kind = kind;
  if (draw !== null) draw(inner);
  else write(inner, text);
  if (mark !== "") {
    const badge = child(element, 1, "span");
    badge.className = "mark";
    write(badge, mark);
  }
  trim(element, mark === "" ? 1 : 2);
}

// Renders a table. Each column is [title, read(row), isNumeric]; the first is the row header.
export function table(id, columns, rows, empty) {
  const element = byId(id);
  const head = child(child(element, 0, "thead"), 0, "tr");
  const body = child(element, 1, "tbody");
  show(head.parentElement, rows.length > 0);
  columns.forEach(([title, , number], index) => {
    const th = child(head, index, "th");
    th.scope = "col";
    th.className = number ? "number" : "";
    write(th, title);
  });
  trim(head, columns.length);
  const names = rows.map((row) => columns[0][1](row));
  keyedChildren(body, names.map((name) => name.text ?? name), "tr").forEach((tr, at) => {
    columns.forEach(([title, read, number], index) => {
      const element = child(tr, index, index === 0 ? "th" : "td");
      const value = read(rows[at]);
      if (index === 0) element.scope = "row";
      else element.dataset.label = title;
      element.className = [number ? "number" : "", value === DASH ? "blank" : ""].join(" ").trim();
      cell(element, value);
    });
    trim(tr, columns.length);
  });
  if (rows.length === 0) {
    const tr = child(body, 0, "tr");
    const td = child(tr, 0, "td");
    td.className = "empty";
    td.colSpan = columns.length;
    cell(td, empty);
  }
}

// Renders a list of events, the newest first, or hides its section if there is none. Each is [time, message].
export function eventList(id, events) {
  show(byId(`${id}-section`), events.length > 0);
  [...events].reverse().forEach(([time, message], index) => {
    const entry = child(byId(id), index, "li");
    write(child(entry, 0, "span"), time);
    write(child(entry, 1, "span"), message);
  });
  trim(byId(id), events.length);
}

// Renders a description list. Each entry is [title, value, optional caption].
export function descriptionList(id, entries) {
  const element = byId(id);
  entries.forEach(([title, value, more], index) => {
    const entry = child(element, index, "div");
    write(child(entry, 0, "dt"), title);
    const dd = child(entry, 1, "dd");
    write(child(dd, 0, "span"), value);
    if (more !== undefined) {
      const small = child(dd, 1, "span");
      small.className = "more";
      write(small, more);
    }
    trim(dd, more === undefined ? 1 : 2);
  });
  trim(element, entries.length);
}
