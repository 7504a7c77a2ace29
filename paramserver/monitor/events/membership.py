"""Describes who has left or joined a cluster, and who leads it, for logs and the status page."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from typing import TypedDict

from paramserver.base import REJOIN_GRACE, Clock, PeerId, pluralize
from paramserver.coordination import Coordinator, MemberInfo

DEBOUNCE = 1.5
"""Seconds that a condition must last to be logged, so that a quick reconnect logs nothing."""
MAX_LISTED_PEERS = 4
"""A line about more peers than this gives their number instead of their names."""
MAX_EVENTS = 20
"""The number of events that the status page shows."""


class ClusterEvent(TypedDict):
    """A change of the members or the leader: its ``message``, and its ``time`` in Unix seconds."""

    time: float
    message: str


class MembershipLog:
    """Produces one line for each change of the cluster's members or of its leader.

    The changes within `DEBOUNCE` seconds share a line, so a leader's loss is told together with the
    election that follows it. Drivers come and go with their runs, and are left out.

    Args:
        me: Name of this peer.
        session_timeout: Seconds that members have to reconnect after a coordinator outage.
            Changes are not logged during that time.
        clock: Returns monotonic seconds.

    Attributes:
        events: The latest lines of `poll`, the oldest first.
    """

    def __init__(self, me: str, session_timeout: float, clock: Clock = time.monotonic) -> None:
        self._me = me
        self._grace = session_timeout + REJOIN_GRACE
        self._clock = clock
        self._muted_until = 0.0
        self._changed_at: float | None = None
        self._members: Mapping[str, MemberInfo] | None = None
        self._leader: PeerId | None = None
        self.events: deque[ClusterEvent] = deque(maxlen=MAX_EVENTS)

    def poll(self, coordinator: Coordinator) -> str | None:
        """Call `update` with what the coordinator knows now, and add its line to `events`."""
        leader = coordinator.leader()
        line = self.update(
            coordinator.members.current,
            leader.id if leader is not None else None,
            self._clock(),
            connected=coordinator.state == "connected",
        )
        if line is not None:
            self.events.append(ClusterEvent(time=time.time(), message=line))
        return line

    def update(
        self,
        members: Mapping[str, MemberInfo],
        leader: PeerId | None,
        now: float,
        *,
        connected: bool,
    ) -> str | None:
        """Return the line that is due at ``now`` (monotonic seconds), or None.

        The first line introduces the cluster, once it has a leader. A driver has no such line, because
        its output is about its run.
        """
        if not connected:
            self._muted_until = now + self._grace
        if now < self._muted_until or self._me not in members:
            self._changed_at = None
            return None
        current = {name: member for name, member in members.items() if not member.driver}
        total = f"({pluralize(len(current), 'peer')})"
        if self._members is None:
            if leader is None:
                return None
            self._members = current
            self._leader = leader
            if members[self._me].driver:
                return None
            if others := [member for name, member in current.items() if name != self._me]:
                introduction = f"in the cluster with {_format_members(others)} {total}"
                return f"{introduction}; the leader is {leader.name}"
            return f"{leader.name} was elected leader"
        changes = _describe_changes(self._members, current)
        if not changes and leader == self._leader:
            self._changed_at = None
            return None
        if self._changed_at is None:
            self._changed_at = now
        if now - self._changed_at < DEBOUNCE:
            return None
        if leader is None:
            leadership = "the cluster has no leader"
        elif leader == self._leader:
            leadership = f"the leader is {leader.name}"
        else:
            leadership = f"{leader.name} was elected leader"
        self._members = current
        self._leader = leader
        self._changed_at = None
        return f"{changes} {total}; {leadership}" if changes else leadership


def _describe_changes(before: Mapping[str, MemberInfo], after: Mapping[str, MemberInfo]) -> str:
    """Say which members have left, joined or restarted; return "" if none has."""
    changes = {
        "left the cluster": [member for name, member in before.items() if name not in after],
        "joined the cluster": [member for name, member in after.items() if name not in before],
        "restarted": [
            member for name, member in after.items() if before.get(name, member).id != member.id
        ],
    }
    return ", and ".join(f"{_format_members(who)} {verb}" for verb, who in changes.items() if who)


def _format_members(members: Sequence[MemberInfo]) -> str:
    """Return the members' names, each after its role unless the name contains the role."""
    if len(members) > MAX_LISTED_PEERS:
        return pluralize(len(members), "peer")
    names = []
    for member in members:
        role = {0: "candidate", 1: "".join(member.roles)}.get(len(member.roles), "peer")
        names.append(member.name if role in member.name else f"{role} {member.name}")
    return ", ".join(names)
