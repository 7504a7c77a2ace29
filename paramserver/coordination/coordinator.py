"""The client through which a peer uses the cluster's membership, leader election and records."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.base import Notifier, RootCauseTaskGroup
from paramserver.coordination.documents import Documents
from paramserver.coordination.election import Election, LeaderInfo
from paramserver.coordination.gate import Judge, SessionGate
from paramserver.coordination.layout import Layout, ParentNodes
from paramserver.coordination.members import Members
from paramserver.coordination.node_data import NodeReader
from paramserver.coordination.records import Records
from paramserver.coordination.removal import Removals
from paramserver.coordination.store.interface import StoreSession
from paramserver.coordination.store.session import CoordinationStore
from paramserver.coordination.watching import WatchSet


class Coordinator:
    """Membership, leader election, evictions and records of one cluster.

    The membership view and the election are updated only while `run` is running. Registering and
    document reads and writes work without it.

    Args:
        store: The coordination store; `close` closes it.
        cluster: Name of the cluster.
        generation: The configured ``cluster.generation``.

    Attributes:
        changes: Notified when the members, leader, term, session state, run configurations or run
            outcomes may have changed.
    """

    def __init__(self, store: CoordinationStore, *, cluster: str, generation: int = 1) -> None:
        self._store = store
        self._layout = Layout(cluster, generation)
        self._parents = ParentNodes(store, self._layout)
        self._watches = WatchSet(store)
        self.changes = Notifier()
        self._reader = reader = NodeReader()
        self.members = Members(store, self._layout, self._parents, reader)
        self.election = Election(store, self._layout, self._parents, reader)
        self.documents = Documents(store, self._parents, reader)
        self.records = Records(self.documents, self._layout, self.election, reader)
        self.removals = Removals(self.members, self.election, self.changes)
        self._gate = SessionGate(self._layout, self.documents, self.members, store.session)

    def __repr__(self) -> str:
        return f"<Coordinator of {self._layout.base} at {self._store.host}, {self.state}>"

    @property
    def host(self) -> str:
        """Display name of the host that serves the coordination store."""
        return self._store.host

    @property
    def session(self) -> StoreSession:
        """This peer's session with the coordination store."""
        return self._store.session

    @property
    def state(self) -> str:
        """The session's state: connected, suspended, expired or closed."""
        return self._store.session.state.value

    @property
    def quiesced(self) -> bool:
        """True if this session has been connected long enough for all live peers to re-register.

        Only then does a missing member znode mean that its peer has failed.
        """
        return self._store.session.quiesced

    @property
    def refusal(self) -> str | None:
        """The reason why this peer may not join the coordinator's cluster, or None if it may."""
        return self._gate.refusal

    def refuse_sessions(self, judge: Judge) -> None:
        """Install a check that keeps this peer from joining the wrong cluster when it reconnects.

        Before each new session is used, ``judge`` receives the coordinator's cluster map. The peer
        stays out of the cluster for as long as ``judge`` returns a reason; see `SessionGate`.
        """
        self._gate.judge = judge
        self._store.set_gate(self._gate)

    async def end_session(self) -> None:
        """End this peer's session with the coordinator, and open a new session.

        The peer then rejoins the cluster only if it passes the check that `refuse_sessions` installed.
        """
        await self._store.end_session()

    async def run(self, *, candidate: bool = True) -> None:
        """Watch the cluster until canceled or closed; join the election once registered.

        Args:
            candidate: If False, this peer never becomes the leader.

        Raises:
            NodeExists: This peer's session expired and another live peer took its name.
        """
        subscriptions: list[Callable[[], None]] = [
            self.members.changes.subscribe(self.removals.clear_reregistered),
            self.members.changes.subscribe(self.changes.notify),
            self.election.changes.subscribe(self.changes.notify),
            self._store.session.changes.subscribe(self.changes.notify),
        ]
        if candidate:
            subscriptions.append(self.members.changes.subscribe(self._join_election))
            self._join_election()
        try:
            async with RootCauseTaskGroup() as group:
                group.create_task(self.members.run())
                group.create_task(self.election.run())
                group.create_task(self._watch_runs())
        finally:
            for unsubscribe in subscriptions:
                unsubscribe()

    async def close(self) -> None:
        """Leave the cluster, deleting this peer's ephemeral znodes. Takes under two seconds."""
        self.removals.close()
        await self._store.close()

    def _join_election(self) -> None:
        if self.members.own_info is not None:
            self.election.join(self.members.own_info)

    async def _watch_runs(self) -> None:
        """Notify `changes` of new run configurations and outcomes until canceled or closed."""
        await self._watches.refresh_loop(
            self._refresh,
            on_missing_parent=self._parents.invalidate_cache,
            on_denied=lambda why: self._reader.report(
                self._layout.base, {self._layout.base: f"access denied: {why}"}
            ),
        )

    async def _refresh(self) -> None:
        await self._parents.ensure()
        self._reader.report(self._layout.base, {})
        self._watches.arm(self._layout.configs, "children")
        self._watches.arm(self._layout.outcomes, "children")
        self.changes.notify()

    # For the status document

    @property
    def faults(self) -> dict[str, str]:
        """Error messages for invalid or unreadable znodes, by path."""
        return self._reader.faults

    def leader(self) -> LeaderInfo | None:
        """Return the most recently observed leader, or None."""
        return self.election.leader
