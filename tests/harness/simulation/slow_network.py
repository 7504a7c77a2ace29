"""Runs with compressed gradients, and the check of the shadows from which workers pull.

Every codec represents the gradients of `tests.harness.simulation.arithmetic` exactly, so a compressed
run must still end with exact weights. Its shadows are not exact, and `ShadowChecker` checks them.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import Any
from unittest import mock

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.client.shadows import ShadowClient
from paramserver.config.spec.table import CodecName, Compression, shadow_bytes
from paramserver.shard.compression.shadows import NO_SHADOW, Shadow, SliceShadows
from tests.harness.simulation.faults import TERMINATE, Fault
from tests.harness.simulation.scenario import Scenario, generate_dense, with_hosts, with_rows

CODECS: tuple[CodecName, ...] = ("bf16", "int8", "int4", "top_k")
ROUNDING = 1e-4
"""The most by which float32 arithmetic near `INITIAL_WEIGHT` may miss an exact result."""
CONTRACTION = 0.75
"""A pull leaves at most this much of a shadow's distance to the weights; top-k may leave √½."""
INT2_CONTRACTION = 0.9
"""The same for int2, which rounds 63 values of a quarter of their block's peak to 0: √(63/79)."""


def generate_slow_network(seed: int) -> Scenario:
    """Generate a scenario with compressed gradients, and with unequal workers."""
    rng = Random(f"slow network {seed}")
    scenario = generate_dense(rng, seed, plain=True)
    compression = Compression(codec=rng.choice(CODECS), density=0.5)
    stalls = rng.random() < 0.3
    # The checks of a compressed run assume a learning rate of 1, and so no microbatch weights.
    optimizer = scenario.spec.table.optimizer.model_copy(update={"learning_rate": 1.0})
    changes = {"compression": compression, "optimizer": optimizer}
    spec = scenario.spec.model_copy(
        update={"table": scenario.spec.table.model_copy(update=changes)}
    )
    faults = tuple(
        fault._replace(stalls=fault.stalls or stalls, at_pull=seed % 2 == 0)
        for fault in scenario.faults
    )
    scenario = replace(scenario, spec=spec, faults=faults)
    scenario = with_rows(rng, scenario) if rng.random() < 0.2 else scenario
    spec = scenario.spec
    faults = scenario.faults
    names = range(len(scenario.members))
    if rng.random() < 0.3:
        spec = spec.model_copy(update={"validation_examples": 16})
    if rng.random() < 0.25 and not scenario.resizes and not scenario.neighbors:
        at = rng.uniform(1.0, 2.0 + 10 * scenario.work)
        target = f"peer-{rng.choice(names)}"
        faults = (*faults, Fault(TERMINATE, at, rng.uniform(0.1, 3.0), target, "host"))
    shadows = ("paramserver.shard.compression.shadows.MAX_HOLDERS", rng.choice((1, 32, 32)))
    inline = ("paramserver.shard.compression.slices.MAX_INLINE_SIZE", rng.choice((0, 1 << 17)))
    scenario = replace(
        scenario,
        spec=spec,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        limits=(*scenario.limits, shadows, inline),
        shard_memory=scenario.shard_memory and scenario.shard_memory + shadow_bytes(spec.table),
        speeds=tuple(rng.choice((1, 1, 3, 10)) for _ in names),
        bandwidth=rng.choice((None, None, None, 4 * spec.table.size / 0.1)),
    )
    if rng.random() < 0.15 and not scenario.resizes and not scenario.neighbors:
        # Without faults, a stop must be graceful, and must lose and repeat nothing.
        scenario = replace(
            scenario, faults=(), lossy=0.0, controlled=False, stops_after=rng.randint(1, 4)
        )
    return with_hosts(rng, scenario)


class ShadowChecker:
    """Checks that each pull brings a shadow closer to the weights, and that both sides agree on it.

    Args:
        fail: Aborts the simulation with a message.
        events: Counts the lost shadows.
    """

    def __init__(self, fail: Callable[[str], None], events: Counter[str]) -> None:
        self._fail = fail
        self._events = events
        self._recorded: dict[tuple[int, int], Floats] = {}

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe all compressed pulls, also those from a worker's own peer."""
        knows = SliceShadows.knows
        pull = SliceShadows.pull
        advance = ShadowClient._advance
        hold = SliceShadows._hold
        newest = list[Shadow]()

        def on_hold(shadows: SliceShadows, worker: str, *held: Shadow) -> None:
            # The new shadow must be caught here: if its worker has left, the same pull frees it again.
            hold(shadows, worker, *held)
            newest[:] = shadows._held[worker][-1:]

        def on_knows(shadows: SliceShadows, name: int) -> bool:
            self._events["lost shadows"] += not (known := knows(shadows, name))
            return known

        def on_pull(
            shadows: SliceShadows, worker: str, old: int, weights: Floats, *rest: Any
        ) -> Any:
            new, payload = pull(shadows, worker, old, weights, *rest)
            self._record(shadows, old, newest.pop(), weights)
            return new, payload

        async def on_advance(client: ShadowClient, indices: Sequence[int], *rest: Any) -> None:
            await advance(client, indices, *rest)
            _, names, _, out = rest
            bounds = client._codec.bounds
            for index, name in zip(indices, names, strict=True):
                if (out[bounds[index] : bounds[index + 1]] != self._recorded[index, name]).any():
                    self._fail(f"{client._worker} and its shard differ on its shadow of {index}")

        with (
            mock.patch.multiple(SliceShadows, knows=on_knows, pull=on_pull, _hold=on_hold),
            mock.patch.object(ShadowClient, "_advance", on_advance),
        ):
            yield

    def _record(self, shadows: SliceShadows, old: int, shadow: Shadow, weights: Floats) -> None:
        index = shadows._index
        held = shadow.base
        if shadow.payload is not None:
            held = shadows._codec.advance(index, held, shadow.payload)
        self._recorded[index, shadow.name] = held
        if old != NO_SHADOW:
            # A shadow that no pull has made is a worker's guess, which must equal the weights.
            self._events["initial weights that were not sent"] += (index, old) not in self._recorded
            start = self._recorded.setdefault((index, old), weights)
            before, after = (np.linalg.norm(v - weights) for v in (start, held))
            is_int2 = shadows._codec._codec.name == "int2"
            if after > (INT2_CONTRACTION if is_int2 else CONTRACTION) * before + ROUNDING:
                self._fail(f"a shadow of slice {index} went from {before:g} to {after:g} off")
