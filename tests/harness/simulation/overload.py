"""Starves simulated processes of CPU time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from tests.harness.simulation.cluster import Member
from tests.harness.simulation.loop import SimulatedLoop

MAX_TIME_SLICE = 0.1


async def starve(
    loop: SimulatedLoop, members: Iterable[Member], pause: float, seconds: float
) -> None:
    """For ``seconds``, let each member run only briefly between pauses of up to ``pause`` seconds."""
    end = loop.time() + seconds

    async def starve_one(member: Member) -> None:
        while loop.time() < end:
            process = member.process
            loop.freeze(process)
            await asyncio.sleep(min(loop.random.uniform(0.0, pause), end - loop.time()))
            loop.thaw(process)
            await asyncio.sleep(loop.random.uniform(0.0, MAX_TIME_SLICE))

    await asyncio.gather(*map(starve_one, members))
