"""The cluster's run as one peer knows it, and its scheduler if the map gives it to this peer."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping

from paramserver.base.clock import Clock
from paramserver.base.identity import PeerId
from paramserver.base.timing import POLL_INTERVAL, PROBE_TIMEOUT
from paramserver.cluster.chain import CatchUpStatus, Position
from paramserver.cluster.map import ClusterMap, Member, RunEntry, removed_members
from paramserver.cluster.map_view import MapView
from paramserver.cluster.positions import position_in
from paramserver.cluster.run_specs import read_spec
from paramserver.cluster.sender import LinkMonitor
from paramserver.config.untrusted import parse_strict
from paramserver.errors import ParamserverError, StoreError, UnknownTable
from paramserver.scheduler.replicated.member import RunReplica
from paramserver.scheduler.report import RunSummary
from paramserver.scheduler.serving.service import SchedulerService
from paramserver.spec.run import RunSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import Handler
from paramserver.wire.messages.scheduler import WatchRun

log = logging.getLogger(__name__)


Config = Callable[[str], Awaitable[dict[str, object] | None]]
"""Returns a run's configuration by its name, None if the coordinator has none."""


class SchedulerHost:
    """Takes part in the run that the map names: as its scheduler, or with a copy of its state.

    ``handlers`` are the peer's, by message; the scheduler's are among them while it serves. Waits
    look again every ``timeout`` seconds; ``clock`` returns monotonic seconds.
    """

    def __init__(
        self,
        me: PeerId,
        pool: ConnectionPool,
        view: MapView,
        handlers: dict[type, Handler],
        config: Config,
        broken: LinkMonitor,
        *,
        timeout: float,
        clock: Clock = time.monotonic,
    ) -> None:
        self._me = me
        self._clock = clock
        self._pool = pool
        self._view = view
        self._handlers = handlers
        self._config = config
        self._broken = broken
        self._timeout = timeout
        self._member: RunReplica | None = None
        self._service: SchedulerService | None = None
        self._serving: tuple[str, int] | None = None
        self._last: Mapping[str, object] | None = None
        self._placed = view.map
        self._departed: set[Member] = set()  # since this peer takes part in the run
        self.task: asyncio.Task[None] | None = None
        """Serves the run."""

    def __repr__(self) -> str:
        return f"<SchedulerHost of {self._me}: {self._service!r}>"

    def reconcile(self, placed: ClusterMap, group: asyncio.TaskGroup) -> None:
        """Take part in the run if a map gives it to this peer, else let go of it."""
        departed = removed_members(self._placed, placed)
        self._placed = placed
        position = self._position(placed)
        run = placed.run if position is not None else None
        if placed.run is not None and not self.is_primary(placed):
            self._last = self._elsewhere(placed)
        wanted = (run.name, run.attempt) if run is not None else None
        member = self._member
        deposed = member is not None and member.is_primary and not self.is_primary(placed)
        if wanted == self._serving and not deposed:
            self._departed.update(departed)
            if member is not None and position is not None:
                member.follow(position)
            if self._service is not None:
                self._service.departed(departed)
                self._service.follow(placed)
            return
        if self.task is not None:
            self.task.cancel()
            self.task = None
        self._serving = wanted
        self._departed.clear()
        if run is not None:
            self.task = group.create_task(self._take_part(run), name=f"member of {run.name}")

    def _position(self, placed: ClusterMap) -> Position | None:
        """Return this peer's position in the chain of the run, None if it has none."""
        return position_in(placed.chains_of_run[0], self._me) if placed.run is not None else None

    async def _take_part(self, run: RunEntry) -> None:
        """Be a member of a run's chain, and its scheduler once it is the primary, until cancelled."""
        while (spec := await self.spec(run)) is None:
            if not self._names(run):
                return
            # The coordinator has lost the run's configuration; the driver will publish it again.
            await asyncio.sleep(POLL_INTERVAL)
        position = self._position(self._view.map)
        if position is None:
            return
        member = RunReplica(spec, position, self._pool, self._view, self._broken, clock=self._clock)
        self._member = member
        self._handlers.update(member.handlers)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(member.pass_on())
                takes_over = not member.is_primary
                while not await member.changes.until(lambda: member.is_primary, self._timeout):
                    pass
                await self._serve(member, takes_over=takes_over)
        finally:
            if self._member is member:
                self._member = None
                for message in member.handlers:
                    self._handlers.pop(message, None)

    async def _serve(self, member: RunReplica, *, takes_over: bool) -> None:
        """Serve a run as its scheduler until cancelled."""
        service = SchedulerService(member.chained, self._pool, self._view, clock=self._clock)
        self._service = service
        self._handlers.update(service.handlers)
        leave = member.changes.subscribe(service.go_on)
        log.debug("serving run %s as its scheduler", service.spec.name)
        try:
            if takes_over:
                await service.take_over(self._departed)
            await service.monitor_workers()
        finally:
            leave()
            if self._service is service:
                self._service = None
                self._last = {**service.describe(), "ended": time.time()}
                for message in service.handlers:
                    self._handlers.pop(message, None)

    def filling(self) -> CatchUpStatus | None:
        """Return the newcomer that this peer fills in the run's chain, None if there is none."""
        position = self._position(self._view.map)
        if position is None or position.successor is None or not position.successor_joining:
            return None
        replica = self._member.chained.replica if self._member is not None else None
        whole = replica is not None and replica.position == position and replica.successor_caught_up
        return CatchUpStatus(position.successor, position.chain_version, None, whole)

    def is_primary(self, placed: ClusterMap) -> bool:
        """Return True if a map makes this peer the run's scheduler."""
        scheduler = placed.scheduler()
        return scheduler is not None and scheduler.id == self._me

    async def spec(self, run: RunEntry) -> RunSpec | None:
        """Return the specification of the run that the map names.

        RequestMessage until the coordinator answers. None if it knows nothing of the run, if it knows another
        attempt of it, or if the map names another run meanwhile: this one's table is about to go.
        """
        said = ""
        while self._names(run):
            try:
                config = await self._config(run.name)
                spec = read_spec(run.name, config) if config is not None else None
            except StoreError as error:
                if str(error) != said:
                    said = str(error)
                    log.warning(
                        "cannot read the configuration of run %s, trying again: %s", run.name, said
                    )
                await asyncio.sleep(POLL_INTERVAL)
                continue
            table = self._view.map.tables.get(run.table)
            if spec is not None and table is not None and table.spec != spec.table:
                await asyncio.sleep(POLL_INTERVAL)  # the leader is about to place the run anew
                continue
            return spec if spec is not None and spec.attempt == run.attempt else None
        return None

    def _names(self, wanted: RunEntry) -> bool:
        run = self._view.map.run
        return run is not None and (run.name, run.attempt) == (wanted.name, wanted.attempt)

    async def next_run(self, other_than: tuple[str, int] | None) -> RunEntry:
        """Wait until the map names a run other than this (name, attempt), and return it."""

        def there() -> bool:
            run = self._view.map.run
            return run is not None and (run.name, run.attempt) != other_than

        while not await self._view.changes.until(there, self._timeout):
            pass
        run = self._view.map.run
        assert run is not None
        return run

    async def wait_for_end(self, name: str, attempt: int) -> None:
        """Wait until the map does not name this attempt of this run any more."""

        def gone() -> bool:
            run = self._view.map.run
            return run is None or (run.name, run.attempt) != (name, attempt)

        while not await self._view.changes.until(gone, self._timeout):
            pass

    def address(self, name: str) -> str:
        """Return the address of a run's scheduler.

        Raises:
            UnknownTable: the map names no such run.
        """
        placed = self._view.map
        scheduler = placed.scheduler()
        if placed.run is None or placed.run.name != name or scheduler is None:
            raise UnknownTable(f"the cluster has no run {name!r} now")
        return scheduler.address

    async def fetch_summary(self) -> dict[str, object] | None:
        """Return the state of the run that the map names, None if there is none or it does not answer.

        The run's scheduler describes it: see `paramserver.scheduler.report.RunSummary`.
        """
        run = self._view.map.run
        if run is None:
            return None
        try:
            answer = await self._pool.request(
                self.address(run.name), WatchRun(run=run.name, after=-1), timeout=PROBE_TIMEOUT
            )
            return parse_strict(RunSummary, answer.state).model_dump()
        except ParamserverError as error:
            log.debug("the state of run %s is not known here: %s", run.name, error)
            return None

    def document(self) -> Mapping[str, object] | None:
        """Return the run's status if it is served here, else its name and place; None without a run."""
        if self._service is not None:
            return self._service.describe()
        return self._elsewhere(self._view.map)

    def last_document(self) -> Mapping[str, object] | None:
        """Return what `document` was of the last run, None before the first and during the next."""
        return self._last if self._service is None and self._view.map.run is None else None

    def _elsewhere(self, placed: ClusterMap) -> dict[str, object] | None:
        scheduler = placed.scheduler()
        if placed.run is None or scheduler is None:
            return None
        return {"run": placed.run.name, "at": scheduler.name}
