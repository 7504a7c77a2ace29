"""The driver's real session, with the simulated cluster in the place of a launched one."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from nodes.frameworks.driver.session import ScriptSession
from nodes.run.driver.peers import Launch, Peers
from nodes.run.settings import RunSettings
from paramserver.checkpoint.runs.saved import has_checkpoints, load_latest
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import LaunchJob, PeerCommand
from paramserver.monitor.events.run_page import RunPage
from paramserver.peer.peer import Peer
from paramserver.training.result import Result
from tests.harness.simulation.scripts.launcher import LaunchedPeer, SimulatedLauncher
from tests.harness.simulation.scripts.scenario import RUN


class SimulatedSession(ScriptSession):
    """One execution of ``paramserver run``, which resumes the run in ``output`` if there is one.

    Args:
        output: The run's directory.
        peer: The driver's running peer, which hosts the coordinator.
        peers: The shards and workers.
        min_workers: The number of workers with which the run starts.
    """

    def __init__(
        self, output: Path, peer: Peer, peers: Sequence[LaunchedPeer], min_workers: int
    ) -> None:
        checkpoint = load_latest(output) if has_checkpoints(output) else None
        super().__init__(Result(RUN, "simulation"), output=output, checkpoint=checkpoint)
        self._own_peer = peer
        self._members = peers
        self._min_workers = min_workers

    def _place(self, settings: RunSettings, *_: object, **__: object) -> Peers:
        launched = [peer for peer in self._members if peer.is_launched and not peer.is_lost]
        assert self._project is not None
        command = PeerCommand("paramserver", tuple(self._project.worker_options))
        commands = {peer.name: command for peer in launched}
        workers = frozenset(peer.name for peer in launched if peer.worker)
        least = len(launched) - len(workers) + min(self._min_workers, len(workers))
        return Peers(LaunchJob(RUN, commands, least, settings.launch, self.directory), workers)

    def _connect(self, peers: Peers) -> None:
        launcher = SimulatedLauncher(peers.job, self._members)
        self._launched = Launch(peers, launcher, launcher.connect())

    @contextlib.asynccontextmanager
    async def _cluster(self, page: RunPage) -> AsyncIterator[tuple[Peer, BootstrapInfo]]:
        for peer in self._members:
            if not peer.is_launched:
                peer.request()
        yield self._own_peer, BootstrapInfo(b"", self._own_peer.address, remote=True)
