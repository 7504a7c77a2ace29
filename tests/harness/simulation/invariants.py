"""What must hold in a simulated cluster, whatever breaks."""

from __future__ import annotations

import math

from paramserver.coordination.store.messages import Transact, TransactReply
from paramserver.spec.run import RunSpec
from paramserver.wire.messages.scheduler import PullPermit, RequestPull
from paramserver.wire.messages.shard import Pull, PullReply
from tests.harness.simulation.arithmetic import counts
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.driving import RunOutcome
from tests.harness.simulation.loop import Broken, Process

REPAIR_TIMEOUT = 2.0
"""Seconds for which the scheduler's chain may lack a replica without a replacement joining."""
REPAIR_CHECK_INTERVAL = 0.25


class Watch:
    """Looks at every answer when it leaves; one that should not have been breaks the simulation off."""

    def __init__(self, cluster: Cluster, spec: RunSpec, *, expects_repair: bool) -> None:
        self._cluster = cluster
        self._spec = spec
        self._versions: dict[tuple[int, int], tuple[int, int]] = {}
        self._faults = cluster.fabric.loop.faults
        self._next_repair_check = 0.0 if expects_repair else math.inf
        self._repair_deadline = math.inf

    def __repr__(self) -> str:
        return f"<Watch over {len(self._versions)} slices>"

    def look(self, asker: Process, process: Process, asked: object, answer: object) -> None:
        """Look at an answer of ``process`` to ``asker``."""
        if isinstance(answer, PullReply) and isinstance(asked, Pull) and answer.ready:
            self._look_at_versions(process, asked, answer)
        elif isinstance(answer, PullPermit) and isinstance(asked, RequestPull) and answer.ready:
            if answer.min_step < asked.step - self._spec.staleness:
                self._faults.append(
                    f"{asked.worker} may pull for {asked.step} while another is at {answer.min_step}"
                )
        elif isinstance(answer, TransactReply) and isinstance(asked, Transact):
            self._look_at_fence(asker, asked)
        if (now := self._cluster.fabric.loop.time()) >= self._next_repair_check:
            self._next_repair_check = now + REPAIR_CHECK_INTERVAL
            self._check_scheduler_repair(now)

    def _check_scheduler_repair(self, now: float) -> None:
        """Check that the scheduler's chain regains lost replicas, as the table's chains do."""
        peers = [m.peer for m in self._cluster.members if m.peer is not None and not m.down]
        alive = {peer.me for peer in peers}
        maps = (peer.view.map for peer in peers)
        newest = max(maps, key=lambda cluster_map: cluster_map.serial, default=None)
        chains = newest.chains_of_run if newest is not None else []
        replicas = [sum(member.id in alive for member in chain.members) for chain in chains[1:]]
        if not replicas or chains[0].joining or len(chains[0].members) >= min(replicas):
            self._repair_deadline = math.inf
        elif now > self._repair_deadline:
            self._faults.append("the scheduler's chain lacks a replica, and none is joining")
        else:
            self._repair_deadline = min(self._repair_deadline, now + REPAIR_TIMEOUT)

    def _look_at_versions(self, process: Process, asked: Pull, answer: PullReply) -> None:
        """In bsp a slice has an update a step, and is not before the step asked for.

        Else it never goes back, whichever peer serves it. Only a deposed one may show an old state.
        """
        peer = self._cluster.member(process.name).peer
        assert peer is not None
        attempt = peer.store.table(asked.table).attempt
        for (index, _), (chain_version, n, step) in zip(asked.slices, answer.versions, strict=True):
            if asked.step is not None:
                if n != step or step < asked.step:
                    self._faults.append(
                        f"slice {index} for step {asked.step} is at step {step}, update {n}"
                    )
                continue
            latest, before = self._versions.get((attempt, index), (chain_version, 0))
            if chain_version >= latest:
                if n < before:
                    self._faults.append(f"slice {index} went back from update {before} to {n}")
                self._versions[attempt, index] = chain_version, n

    def _look_at_fence(self, asker: Process, asked: Transact) -> None:
        """Only the peer whose candidate is the oldest writes the map."""
        if self._cluster.writes_map(asked):
            leading = self._cluster.leading()
            if leading is None or asked.caller.session != leading[1]:
                self._faults.append(f"{asker.name} wrote the map, and did not lead")


def check_ending(ending: RunOutcome, *, whole: bool) -> None:
    """Check the last state and weights of a run; ``whole`` if no report can have been lost.

    Raises:
        Broken: an example was lost, or counted more often than the run says.
    """
    spec, state = ending.spec, ending.state
    found = counts(spec, ending.weights)
    wanted = spec.examples * spec.epochs
    if state["status"] != "done" or state["epochs"] != spec.epochs:
        raise Broken(
            f"the run is {state['status']} after {state['epochs']} epochs: {state['error']}"
        )
    if (found != found.round()).any() or found.min() < spec.epochs:
        raise Broken(f"examples were lost: they were counted {found.min():g} times at least")
    surplus = int((found - spec.epochs).sum(axis=1).max())
    if spec.table.consistency == "bsp":
        if surplus:
            raise Broken(f"{surplus} examples were counted twice in bsp")
        if state["examples"] > wanted or (whole and state["examples"] != wanted):
            raise Broken(f"{state['examples']} examples were reported, not {wanted}")
        return
    if spec.table.consistency == "ssp" and state["staleness"]["max"] > spec.staleness:
        raise Broken(f"a worker was {state['staleness']['max']} steps ahead, not {spec.staleness}")
    if state["examples"] != wanted:
        raise Broken(f"{state['examples']} examples were reported, not {wanted}")
    if surplus > state["repeated_examples"] and spec.attempt == 1:
        raise Broken(f"{surplus} examples were counted twice, not {state['repeated_examples']}")
