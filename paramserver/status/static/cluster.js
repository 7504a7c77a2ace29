// Shows a peer's cluster: its members, its tables, and the peer itself.

import { facts, page, show, table, write } from "/static/dom.js";
import { DASH, bytes, count, duration, entries, isNumber, list, map, mean, pageOf, text } from "/static/text.js";

export function renderCluster(status) {
  renderMembers(status);
  renderTables(status);
  renderPeer(status);
}

function renderMembers(status) {
  const coordinator = map(status.coordinator);
  const me = map(status.peer).name;
  const leader = coordinator.leader ? `led by ${coordinator.leader}` : "no leader now";
  const state = coordinator.state === "connected" ? "" : `, coordinator ${text(coordinator.state)}`;
  write(page("leader"), leader + state);
  const marks = (name) => [name === coordinator.leader ? "leader" : "", name === me ? "this peer" : ""].filter(Boolean).join(", ");
  table(
    "members",
    [
      ["Peer", ([name]) => ({ text: name, href: pageOf(status, name), mark: marks(name) })],
      ["Roles", ([, member]) => list(member.roles).join(", ") || "spare"],
      ["Device", ([, member]) => text(member.device)],
      ["Address", ([, member]) => text(member.address)],
    ],
    entries(status.members),
    "No member is known.",
  );
  const faults = Object.entries(map(coordinator.faults));
  show(page("faults-part"), faults.length > 0);
  table("faults", [["Document", ([path]) => path], ["What is wrong", ([, why]) => text(why)]], faults, "");
}

function renderTables(status) {
  const known = map(status.map);
  write(page("tables-note"), isNumber(known.serial) ? `map ${known.serial}; counts are of the slices held by this peer` : "");
  table(
    "tables",
    [
      ["Table", ([name]) => name],
      ["Size", ([, one]) => bytes(one.size), true],
      ["Copies", ([, one]) => `${count(one.copies)} of ${count(one.target_replicas)}`, true],
      ["Slices here", ([, one]) => `${count(one.held)} of ${count(one.slices)}`, true],
      ["Step", ([, one]) => count(one.step), true],
      ["Applied", ([, one]) => count(one.applied), true],
      ["Repeated", ([, one]) => count(one.repeated), true],
      ["Refused", ([, one]) => count(one.refused), true],
      ["Staleness, mean / max", ([, one]) => staleness(map(one.staleness)), true],
    ],
    entries(known.tables),
    "No table exists yet.",
  );
}

function staleness(value) {
  return isNumber(value.mean) ? `${mean(value.mean)} / ${count(value.max)}` : DASH;
}

function renderPeer(status) {
  const peer = map(status.peer);
  const coordinator = map(status.coordinator);
  facts("this", [
    ["Name", text(peer.name)],
    ["Roles", list(peer.roles).join(", ") || "spare"],
    ["Address", text(peer.address)],
    ["Device", text(peer.device)],
    ["Up for", duration(peer.uptime)],
    ["Process", text(peer.pid)],
    ["Coordinator", `${text(coordinator.kind)}, ${text(coordinator.state)}`],
    ["Leader's term", list(coordinator.term).join(" / ") || DASH],
  ]);
}
