"""What the operator of a peer reads: who joins and leaves, the coordinator, and the run under way.

It is decided by what the peer sees each second. An event gives one line. A condition that lasts less
than `MOMENT` gives none.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeGuard

from paramserver.base.timing import POLL_INTERVAL, REJOIN_GRACE
from paramserver.base.wording import pluralize
from paramserver.coordination.members import MemberInfo
from paramserver.peer.peer import Peer
from paramserver.status.epochs import EpochLines
from paramserver.wire.messages.run_document import RunDocument

log = logging.getLogger(__name__)

MOMENT = 1.5
"""Seconds that a condition must last to be told: links break, and are made again."""
EPOCHS_EVERY = 5.0
"""The least seconds between two lines about epochs: a log is kept for long."""
MAX_ASKED = 10
"""The times a second that all peers of a cluster together ask a run's scheduler for its state."""
MAX_NAMED = 4
"""The most peers that one line names."""


@dataclass(frozen=True, slots=True)
class ObservedState:
    """What a peer sees of its cluster at one time.

    ``members`` is by name. ``placed`` is the name and the attempt of the run that the map names, and
    ``run`` the run's part of the status document: of this run, or without one of the last. A peer
    without the run's scheduler asks it for more now and then.
    """

    members: Mapping[str, MemberInfo]
    connected: bool
    placed: tuple[str, int] | None
    run: Mapping[str, object] | None


async def log_cluster_events(peer: Peer) -> None:
    """Log what the operator of a peer should read, until cancelled."""
    coordinator, runs, view = peer.coordinator, peer.runs, peer.view
    timeout = peer.config.cluster.session_timeout
    book = Logbook(peer.me.name, coordinator.host, timeout)
    loop, ask_at, placed = asyncio.get_running_loop(), 0.0, view.map

    def moved() -> bool:
        return view.map is not placed

    while True:
        placed = view.map
        run, state = placed.run, runs.document() or runs.last_document()
        if run is not None and not runs.is_primary(placed) and loop.time() >= ask_at:
            state = await runs.fetch_summary() or state
            ask_at = loop.time() + max(EPOCHS_EVERY, len(coordinator.members.current) / MAX_ASKED)
        sight = ObservedState(
            coordinator.members.current,
            coordinator.state == "connected",
            (run.name, run.attempt) if run is not None else None,
            state,
        )
        for line in book.look(sight, loop.time()):
            log.info("%s", line)
        await view.changes.until(moved, POLL_INTERVAL)  # a run may be shorter than that


class Logbook:
    """Turns what the peer ``me`` sees into lines.

    ``coordinator`` is the coordinator's host. After the coordinator was away, members have
    ``session_timeout`` and a little more to come back.
    """

    def __init__(self, me: str, coordinator: str, session_timeout: float) -> None:
        self._me = me
        self._coordinator = coordinator
        self._settling = session_timeout + REJOIN_GRACE
        self._settled_at = 0.0
        self._absence = _Conditions()
        self._members: Mapping[str, MemberInfo] | None = None
        self._run: _RunLines | None = None

    def __repr__(self) -> str:
        return f"<Logbook of {self._me}: {self._run!r}>"

    def look(self, sight: ObservedState, now: float) -> list[str]:
        """Return the lines that are due; ``now`` is a time in seconds."""
        return [
            *self._about_coordinator(sight, now),
            *self._about_members(sight, now),
            *self._about_run(sight, now),
        ]

    def _about_coordinator(self, sight: ObservedState, now: float) -> Iterator[str]:
        absent = () if sight.connected else (self._coordinator,)
        begun, over = self._absence.look(absent, now)
        if begun:
            yield f"the coordinator at {self._coordinator} is gone: waiting until it is back"
        if over:
            yield f"the coordinator at {self._coordinator} is back"

    def _about_members(self, sight: ObservedState, now: float) -> Iterator[str]:
        here = {name: one for name, one in sight.members.items() if not one.driver}
        if not sight.connected:
            self._settled_at = now + self._settling
        if now < self._settled_at or self._me not in here:
            return
        before, self._members = self._members, here
        total = f"({pluralize(len(here), 'peer')})"
        if before is None:
            if len(here) > 1:
                others = [one for name, one in here.items() if name != self._me]
                yield f"in the cluster with {_listed(others)} {total}"
            return
        gone = [one for name, one in before.items() if name not in here]
        new = [one for name, one in here.items() if name not in before]
        again = [one for name, one in here.items() if _restarted(before.get(name), one)]
        if gone:
            yield f"{_listed(gone)} {'is' if len(gone) == 1 else 'are'} gone {total}"
        if new:
            yield f"{_listed(new)} joined {total}"
        if again:
            yield f"{_listed(again)} started again {total}"

    def _about_run(self, sight: ObservedState, now: float) -> Iterator[str]:
        if self._run is not None and self._run.key != sight.placed:
            yield from self._run.end(sight.run, now)
            self._run = None
        if sight.placed is None:
            return
        if self._run is None:
            name, attempt = sight.placed
            self._run = _RunLines(name, attempt)
            yield f"run {name} started" if attempt == 1 else f"run {name} goes on"
        if self._run.is_of(sight.run):
            yield from self._run.look(sight.run, sight.members, now)


class _RunLines:
    """The lines about one run."""

    def __init__(self, name: str, attempt: int) -> None:
        self.key = name, attempt
        self._epochs = EpochLines(EPOCHS_EVERY)
        self._lost, self._late, self._alone = _Conditions(), _Conditions(), _Conditions()
        self._ended = False

    def __repr__(self) -> str:
        return f"<_RunLines of {self.key[0]}>"

    def is_of(self, state: Mapping[str, object] | None) -> TypeGuard[RunDocument]:
        """Return True if this is the run's state as its scheduler describes it."""
        return state is not None and (state["run"], state.get("attempt")) == self.key

    def look(
        self, state: RunDocument, members: Mapping[str, MemberInfo], now: float
    ) -> Iterator[str]:
        """Yield what is new in the state of the run."""
        if self._ended:
            return
        yield from self._epochs.news(state, now)
        if state["phase"] == "finished":
            yield from self.end(state, now)
            return
        run = self.key[0]
        # Of a worker that is no member any more, it was said that it is gone.
        lost = {name: why for name, why in state["dropped"].items() if name in members}
        begun, back = self._lost.look(lost, now)
        yield from (f"run {run} goes on without {name}: {lost[name]}" for name in begun)
        late, in_time = self._late.look(state["late"], now)
        yield from (
            f"{name} is late, so others do its work: {state['late'][name]}" for name in late
        )
        returned = [name for name in (*back, *in_time) if name in state["workers"]]
        yield from (f"{name} works on run {run} again" for name in returned)
        if self._alone.look(() if state["workers"] else (run,), now)[0]:
            yield f"run {run} waits for a worker: it has none"

    def end(self, state: Mapping[str, object] | None, now: float) -> Iterator[str]:
        """Yield how the run ended, if that was not told."""
        if self._ended:
            return
        self._ended = True
        run = f"run {self.key[0]}"
        if not self.is_of(state):
            yield f"{run} has ended"
            return
        yield from self._epochs.news(state, now)
        yield from self._epochs.last()
        after = f"after {pluralize(state['epochs'], 'epoch')}"
        if state["status"] == "done":
            loss = f", loss {state['loss']:.4f}" if state["loss"] is not None else ""
            yield f"{run} is done {after}{loss}"
        elif state["status"] == "failed":
            yield f"{run} failed {after}: {state['error']}"
        else:
            why = state["stopped_because"] or "its driver withdrew it"
            yield f"{run} was stopped {after}: {why}"


class _Conditions:
    """Conditions by name: each is told once it has lasted for `MOMENT`, and once it is over."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        self._told: set[str] = set()

    def look(self, there: Iterable[str], now: float) -> tuple[list[str], list[str]]:
        """Return those to tell of now, and those told of that are over."""
        self._since = {name: self._since.get(name, now) for name in there}
        over = sorted(self._told - self._since.keys())
        begun = [
            name
            for name, since in self._since.items()
            if name not in self._told and now - since >= MOMENT
        ]
        self._told = {*self._told.difference(over), *begun}
        return begun, over


def _restarted(before: MemberInfo | None, now: MemberInfo) -> bool:
    return before is not None and before.incarnation != now.incarnation


def _listed(members: Sequence[MemberInfo]) -> str:
    """Return peers by role and name; many as a number."""
    if len(members) > MAX_NAMED:
        return pluralize(len(members), "peer")
    return ", ".join(map(_called, members))


def _called(member: MemberInfo) -> str:
    """Return a peer's name, after its role if the name does not say it."""
    role = {0: "spare", 1: "".join(member.roles)}.get(len(member.roles), "peer")
    return member.name if role in member.name else f"{role} {member.name}"
