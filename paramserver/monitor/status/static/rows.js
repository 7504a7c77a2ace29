// Renders the sparse tables, and how full the shards that hold them are.

import { byId, show, table } from "/static/dom.js";
import { DASH, bytes, count, entries, isNumber, map, percent, statusUrl, text } from "/static/text.js";

// Returns the sparse tables of all tables as [label, entry]. A library's is named "rows".
function sparseTables(status) {
  return entries(map(status.map).tables).flatMap(([name, entry]) =>
    entries(entry.rows).map(([inner, rows]) => [entry.size === 0 && inner === "rows" ? name : `${name}: ${inner}`, rows]),
  );
}

export function renderRows(status) {
  const tables = sparseTables(status);
  show(byId("rows-section"), tables.length > 0);
  table(
    "sparse-tables",
    [
      ["Sparse table", ([label]) => label],
      ["Optimizer", ([, entry]) => text(entry.optimizer)],
      ["Width", ([, entry]) => count(entry.dim), true],
      ["Rows", ([, entry]) => count(entry.rows), true],
      ["Memory per replica", ([, entry]) => bytes(entry.bytes), true],
      ["Skew, largest / mean", ([, entry]) => (isNumber(entry.skew) ? entry.skew.toFixed(2) : DASH), true],
    ],
    tables,
    "",
  );
  table(
    "shard-memory",
    [
      ["Shard", ([name]) => ({ text: name, href: statusUrl(status, name) })],
      ["Memory of all replicas", ([, shard]) => bytes(shard.used), true],
      ["Limit", ([, shard]) => bytes(shard.limit), true],
      ["Full", ([, shard]) => percent(shard.used / shard.limit), true],
    ],
    entries(status.shard_memory),
    "No shard has reported yet.",
  );
  table(
    "rows-by-shard",
    [
      ["Sparse table", ([label]) => label],
      ["Primary", ([, shard]) => shard],
      ["Rows", ([, , part]) => count(part.rows), true],
      ["Memory", ([, , part]) => bytes(part.bytes), true],
    ],
    tables.flatMap(([label, entry]) => entries(entry.shards).map((shard) => [label, ...shard])),
    "No shard has reported yet.",
  );
}
