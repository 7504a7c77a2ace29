// Renders the cluster: its shards and leader, its members and their events, tables, and this peer.

import { byId, cell, child, descriptionList, eventList, keyedChildren, show, table, write } from "/static/dom.js";
import { DASH, bytes, clientTables, count, duration, entries, isNumber, list, map, mean, statusUrl, text, timeOfDay } from "/static/text.js";

const MANY_SHARDS = 5; // more than this are listed in two columns

export function renderCluster(status) {
  const known = entries(status.members).length > 0 || Boolean(status.peer);
  const details = byId("cluster");
  if (known && details.hidden) details.open = !status.overview || Object.keys(map(map(status.coordinator).faults)).length > 0;
  for (const part of ["shards-section", "members-section", "cluster"]) show(byId(part), known);
  renderShards(status);
  renderMembers(status);
  renderEvents(status);
  renderClientTables(status);
  renderTables(status);
  renderPeer(status);
}

// A member without roles is a driver, or else only a candidate in the election.
const rolesOf = (member) => list(member.roles).join(", ") || (member.driver ? "driver" : "candidate");

// Returns what each peer holds of all tables, by its name: slices, backups and bytes.
function holdings(status) {
  const held = new Map();
  for (const [, entry] of entries(map(status.map).tables)) {
    for (const { name, slices, backups } of list(entry.peers).map(map)) {
      const sum = held.get(name) ?? { slices: 0, backups: 0, size: 0 };
      held.set(name, { slices: sum.slices + slices, backups: sum.backups + backups, size: sum.size + (size(entry) * (slices + backups)) / entry.slices });
    }
  }
  return held;
}

function renderShards(status) {
  const coordinator = map(status.coordinator);
  const leader = coordinator.leader ? `leader: ${coordinator.leader}` : "no leader";
  write(byId("leader"), leader + (coordinator.state === "connected" ? "" : `, coordinator ${text(coordinator.state)}`));
  const held = holdings(status);
  const reducers = new Set(list(status.runs).flatMap((run) => list(map(run).reducers)));
  const shards = entries(status.members).filter(([name, member]) => list(member.roles).includes("shard") || reducers.has(name));
  const many = shards.length > MANY_SHARDS;
  byId("shards").classList.toggle("many", many);
  show(byId("no-shards"), shards.length === 0);
  keyedChildren(byId("shards"), shards.map(([name]) => name), "div").forEach((row, index) => {
    const [name, member] = shards[index];
    const own = held.get(name);
    const parts = [
      own && `${count(own.slices)} primary, ${count(own.backups)} backup`,
      own && !many && `${isNumber(own.size) ? bytes(own.size) : "not counted yet"}`,
      reducers.has(name) && "adds up gradients",
    ];
    cell(child(row, 0, "dt"), { text: name, href: statusUrl(status, name), mark: member.leaving ? "draining" : "" });
    write(child(row, 1, "dd"), parts.filter(Boolean).join(" · ") || "no slices");
  });
}

function renderMembers(status) {
  const coordinator = map(status.coordinator);
  const me = map(status.peer).name;
  const badges = (name) => [name === coordinator.leader ? "leader" : "", name === me ? "this peer" : ""].filter(Boolean).join(", ");
  table(
    "members",
    [
      ["Peer", ([name]) => ({ text: name, href: statusUrl(status, name), mark: badges(name) })],
      ["Roles", ([, member]) => rolesOf(member)],
      ["Device", ([, member]) => text(member.device)],
      ["Address", ([, member]) => text(member.address)],
    ],
    entries(status.members),
    "No members.",
  );
  const faults = Object.entries(map(coordinator.faults));
  show(byId("faults-section"), faults.length > 0);
  table("faults", [["Document", ([path]) => path], ["Error", ([, error]) => text(error)]], faults, "");
}

function renderEvents(status) {
  eventList("cluster-events", list(status.events).map(map).map((event) => [timeOfDay(event.time), text(event.message)]));
}

function renderClientTables(status) {
  const tables = clientTables(status);
  show(byId("client-tables-section"), tables.length > 0);
  const shards = (entry) => list(entry.peers).map((peer) => text(map(peer).name)).join(", ");
  table(
    "client-tables",
    [
      ["Table", ([name]) => name],
      ["Optimizer", ([, entry]) => text(entry.optimizer)],
      ["Shards", ([, entry]) => text(shards(entry))],
      ["Values", ([, entry]) => (entry.size === 0 ? "sparse" : count(entry.elements)), true],
      ["Size", ([, entry]) => bytes(size(entry)), true],
      ["Updates", ([, entry]) => count(entry.updates), true],
    ],
    tables,
    "",
  );
}

function renderTables(status) {
  const clusterMap = map(status.map);
  write(byId("tables-note"), isNumber(clusterMap.revision) ? `cluster map ${clusterMap.revision}; the columns after the local slices cover only those` : "");
  table(
    "tables",
    [
      ["Table", ([name]) => name],
      ["Size", ([, entry]) => bytes(size(entry)), true],
      ["Replicas", ([, entry]) => `${count(entry.replicas)} of ${count(entry.target_replicas)}`, true],
      ["Updates", ([, entry]) => count(entry.updates), true],
      ["Local slices", ([, entry]) => `${count(entry.local_slices)} of ${count(entry.slices)}`, true],
      ["Step", ([, entry]) => count(entry.step), true],
      ["Duplicate", ([, entry]) => count(entry.duplicate), true],
      ["Rejected", ([, entry]) => count(entry.rejected), true],
      ["Staleness, mean / max", ([, entry]) => staleness(map(entry.staleness)), true],
    ],
    entries(clusterMap.tables),
    "No tables yet.",
  );
}

// Returns the bytes of a table's dense values and of its rows; NaN while a part is unknown.
function size(entry) {
  return entries(entry.rows).reduce((sum, [, rows]) => sum + (rows.bytes ?? NaN), 4 * (entry.size ?? NaN));
}

function staleness(value) {
  return isNumber(value.mean) ? `${mean(value.mean)} / ${count(value.max)}` : DASH;
}

function renderPeer(status) {
  const peer = map(status.peer);
  const coordinator = map(status.coordinator);
  descriptionList("peer", [
    ["Name", text(peer.name)],
    ["Roles", rolesOf({ ...map(map(status.members)[peer.name]), ...peer })],
    ["Address", text(peer.address)],
    ["Device", text(peer.device)],
    ["Uptime", duration(peer.uptime)],
    ["PID", text(peer.pid)],
    ["Coordinator", `${text(coordinator.kind)}, ${text(coordinator.state)}`],
    ["Leader term", list(coordinator.term).join(" / ") || DASH],
  ]);
}
