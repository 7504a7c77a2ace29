// Renders the cluster section: members and their events, tables, and this peer.

import { descriptionList, byId, eventList, show, table, write } from "/static/dom.js";
import { DASH, bytes, clientTables, count, duration, entries, isNumber, list, map, mean, statusUrl, text } from "/static/text.js";

export function renderCluster(status) {
  renderMembers(status);
  renderEvents(status);
  renderClientTables(status);
  renderTables(status);
  renderPeer(status);
}

// A member without roles is a driver, or else only a candidate in the election.
const rolesOf = (member) => list(member.roles).join(", ") || (member.driver ? "driver" : "candidate");

// Describes the slices of all tables that a peer holds.
function slicesOf(status, name) {
  const held = entries(map(status.map).tables).flatMap(([, entry]) => list(entry.peers).map(map).filter((peer) => peer.name === name));
  const total = (key) => count(held.reduce((sum, peer) => sum + (isNumber(peer[key]) ? peer[key] : 0), 0));
  return held.length === 0 ? DASH : `${total("slices")} primary, ${total("backups")} backup`;
}

function renderMembers(status) {
  const coordinator = map(status.coordinator);
  const me = map(status.peer).name;
  const leader = coordinator.leader ? `leader: ${coordinator.leader}` : "no leader";
  const state = coordinator.state === "connected" ? "" : `, coordinator ${text(coordinator.state)}`;
  write(byId("leader"), leader + state);
  const badges = (name) => [name === coordinator.leader ? "leader" : "", name === me ? "this peer" : ""].filter(Boolean).join(", ");
  table(
    "members",
    [
      ["Peer", ([name]) => ({ text: name, href: statusUrl(status, name), mark: badges(name) })],
      ["Roles", ([, member]) => rolesOf(member)],
      ["Slices", ([name]) => slicesOf(status, name)],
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
  const timeOf = (event) => (isNumber(event.time) ? new Date(1000 * event.time).toLocaleTimeString("en-GB") : DASH);
  eventList("cluster-events", list(status.events).map(map).map((event) => [timeOf(event), text(event.message)]));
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
      ["Updates of this peer's slices", ([, entry]) => count(entry.applied), true],
    ],
    tables,
    "",
  );
}

function renderTables(status) {
  const clusterMap = map(status.map);
  write(byId("tables-note"), isNumber(clusterMap.revision) ? `cluster map ${clusterMap.revision}; counts cover this peer's slices` : "");
  table(
    "tables",
    [
      ["Table", ([name]) => name],
      ["Size", ([, entry]) => bytes(size(entry)), true],
      ["Replicas", ([, entry]) => `${count(entry.replicas)} of ${count(entry.target_replicas)}`, true],
      ["Local slices", ([, entry]) => `${count(entry.local_slices)} of ${count(entry.slices)}`, true],
      ["Step", ([, entry]) => count(entry.step), true],
      ["Applied", ([, entry]) => count(entry.applied), true],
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
