"""An operator who changes a simulated run's learning rate, and disables and enables its workers."""

from __future__ import annotations

import asyncio
import contextlib

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.client.operator import Operator
from paramserver.cluster.map_view import RemoteMap
from paramserver.errors import ParamserverError
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.tcp.liveness import idle_timeout_for
from paramserver.rpc.wire.handshake import Identity
from tests.harness.simulation.arithmetic import counts
from tests.harness.simulation.cluster import FIRST_INCARNATION, Cluster
from tests.harness.simulation.loop import InvariantViolation
from tests.harness.simulation.network import SimulatedNetwork
from tests.harness.simulation.training import RunOutcome, SimulatedRun

ACTIONS = 20
RATE_UNIT = 1 / 256
"""The n-th rate is 1 + n units. So sums stay exact, the whole part of an example's count says how
often it was applied, and the fraction says at which rates.
"""


class Controls:
    """A client on the host that takes `ACTIONS` random actions, and checks their effect.

    Args:
        cluster: The simulated cluster, whose host is running.
        driver: The run.
    """

    def __init__(self, cluster: Cluster, driver: SimulatedRun) -> None:
        self._cluster = cluster
        self._driver = driver
        config = cluster.config.cluster
        me = PeerId("operator", FIRST_INCARNATION)
        identity = Identity(config.name, *me, "client")
        idle = idle_timeout_for(config.timeout)
        self._pool = ConnectionPool(
            SimulatedNetwork(cluster.fabric, cluster.host.process, identity, idle)
        )
        self._maps = RemoteMap(self._pool, [cluster.address])
        self._client = Operator(config.name, self._pool, self._maps, me, config.recovery_timeout)
        self._rates = 0
        self._acknowledged_rates: set[float] = set()
        self._acknowledged_disabled: set[str] = set()

    async def run(self) -> None:
        """Act until cancelled. Afterward, only enable workers if the run has no other."""
        try:
            actions = 0
            while True:
                state = self._driver.state
                acts = actions < ACTIONS and state is not None and state["phase"] != "initialize"
                actions += acts
                # The run may refuse, end, or lose its scheduler.
                with contextlib.suppress(ParamserverError):
                    if acts:
                        await self._act()
                    elif state is not None and state["waits_for"]:
                        for name in state["disabled"]:
                            await self._client.set_worker_enabled(name, True)
                pause = 2 * self._cluster.work if actions < ACTIONS else 4.0
                await asyncio.sleep(self._cluster.fabric.loop.random.uniform(0.0, pause))
        finally:
            await self._maps.close()
            await self._pool.close()

    async def _act(self) -> None:
        random = self._cluster.fabric.loop.random
        await self._client.cluster_map()
        action = random.choice(("rate", "disable", "disable", "enable"))
        name = random.choice(self._cluster.members).name
        self._cluster.record(f"operator: {action} {name}")
        if action == "rate":
            self._rates += 1
            await self._client.set_learning_rate(rate := 1 + self._rates * RATE_UNIT)
            self._acknowledged_rates.add(rate)
        else:
            await self._client.set_worker_enabled(name, action == "enable")
            if action == "disable":
                self._acknowledged_disabled.add(name)

    def check(self, outcome: RunOutcome) -> Floats:
        """Check the rates in the final weights; return how often each example was applied, [k, M].

        Raises:
            InvariantViolation: A change was lost, or an update had the wrong rate.
        """
        spec = outcome.spec
        found = counts(outcome.spec, outcome.weights)
        applied = np.floor(found)
        in_bsp = spec.table.consistency == "bsp"
        first_attempt = spec.attempt == 1
        units = (found - applied) / RATE_UNIT
        if (units != units.round()).any() or (units > self._rates * applied).any():
            raise InvariantViolation("an update had a learning rate that was never set")
        once = in_bsp or (first_attempt and not outcome.state["repeated_examples"])
        if once and (found != found[0]).any():
            raise InvariantViolation("the slices used different learning rates")
        if not first_attempt:  # a restart returns to the settings of its checkpoint
            return applied
        events = self._driver.events.values()
        changes = [event for event in events if event["kind"] == "learning_rate"]
        disabled = {event["worker"] for event in events if event["kind"] == "disabled"}
        if self._acknowledged_rates - {event["learning_rate"] for event in changes}:
            raise InvariantViolation("an acknowledged learning rate was lost")
        if self._acknowledged_disabled - disabled:
            raise InvariantViolation("an acknowledged request to disable a worker was lost")
        if in_bsp:
            rates = np.ones(outcome.state["steps"])
            for event in changes:
                rates[event["first_step"] :] = event["learning_rate"]
            expected = rates.reshape(spec.epochs, -1).sum(axis=0).repeat(spec.batch_size)
            if (found != expected).any():
                raise InvariantViolation(f"the steps did not have the rates of {changes}")
        return applied
