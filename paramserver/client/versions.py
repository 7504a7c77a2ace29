"""Makes a pull of a BSP table return the weights of one step from all slices.

The shards do not talk to each other about a step, so a pull that overlaps the end of one finds some
slices before it and others after it. Most pulls do not, and take one round trip. The others ask the
primaries to hold a common step (`paramserver.shard.holds`), and pull that step. Writers never wait for
a reader, and a reader may take as long as it needs once it has its hold.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Collection
from itertools import chain

from paramserver.base import MIN_RETRY_DELAY
from paramserver.client.retry import Deadline
from paramserver.client.routing import GroupCall, Router
from paramserver.errors import DeadlineExceeded, ParamserverError, StepGone
from paramserver.shard.messages import MAX_HOLD_SECONDS, HoldStep, ReleaseStep

MAX_HELD_READS = 8
"""The most times that a pull reads a BSP step that the shards keep for it.

It has to read again if a shard has stopped keeping the step, or a slice has moved.
"""
RELEASE_TIMEOUT = 1.0
"""Seconds that a pull waits for the shards to release its hold, which otherwise expires."""

Read = Callable[[int | None], Awaitable[Collection[int]]]
"""Reads a step, or the newest one, into the caller's buffer; returns the steps that it has found."""


class StepSearch:
    """Chooses the step that a reader asks the slices to hold, until all of them hold the same one.

    A slice frees a step soon after the next one begins. If steps are shorter than the reader's round
    trip, every step that the reader has heard of is gone when its request arrives. So the reader aims
    ahead, twice as far after each miss, and the slices wait for that step. If the writers pause before
    it, the slices hold the step that they have.

    For example, a pull finds steps 100 and 101, and ten steps pass in each round trip. The reader asks
    for 100, 110, 121, 133 and 147, and is too late each time. Its request for 165 arrives at step 160.

    Args:
        oldest: The oldest step that the first read has found.

    Attributes:
        oldest: No earlier step may be returned: the step after it may have completed before the pull.
        step: The step to ask for next.
    """

    def __init__(self, oldest: int) -> None:
        self.oldest = self.step = oldest
        self._lead = 0

    def on_held(self, steps: Collection[int]) -> bool:
        """Process the shards' replies to `HoldStep`; return True if all slices now hold `step`.

        ``steps`` are the steps that the slices hold. If the result is False, `step` is the one to ask
        for next.
        """
        low = min(steps)
        high = max(steps)
        if self.oldest <= low and (low == high or low < self.step):
            self.step = low
            self._lead = self._lead // 4
            return low == high
        if high > self.step:
            self.step = high + self._lead
            self._lead = 2 * self._lead + 1
        return False


async def read_one_step(router: Router, read: Read, step: int | None) -> None:
    """Pull weights that all belong to the same BSP step, calling ``read`` as often as necessary.

    For a table that does not use BSP, ``read`` is called once.

    Args:
        router: The table's router.
        read: Overwrites the result of its previous call.
        step: The step to read. If None, it is at least the step that the table is at now.

    Raises:
        StepGone: A slice no longer has ``step``.
        DeadlineExceeded: The slices did not hold a common step in time.
    """
    started = asyncio.get_running_loop().time()
    found = await read(step)
    if step is not None and max(found) > step:
        raise StepGone(
            f"step {step} of table {router.table!r} is gone, because the table has moved on to step "
            f"{max(found)}: pull without a step to get the newest weights",
            step=max(found),
        )
    if router.entry.spec.consistency != "bsp" or min(found) == max(found):
        return
    await read_held_step(router, read, min(found), started)


async def read_held_step(
    router: Router, read: Callable[[int], Awaitable[Collection[int]]], oldest: int, started: float
) -> int:
    """Make all slices hold one step from ``oldest`` on, ``read`` that step, and return it.

    ``started`` is the event loop time at which the pull began. The slower it is, the longer it holds.
    """
    now = asyncio.get_running_loop().time
    search = StepSearch(oldest)
    reader = secrets.token_hex(8)
    try:
        for _ in range(MAX_HELD_READS):
            seconds = min(router.timeout + 2 * (now() - started), MAX_HOLD_SECONDS)
            await _hold(router, search, reader, seconds)
            if {*await read(search.step)} == {search.step}:
                return search.step
    finally:
        with contextlib.suppress(ParamserverError):
            await router.send_to_all(
                lambda call: call.request(ReleaseStep(reader)), Deadline(RELEASE_TIMEOUT), arrays=0
            )
    raise DeadlineExceeded(
        f"the slices of table {router.table!r} moved during each of {MAX_HELD_READS} attempts to pull "
        "one step: see `paramserver status`, and pull again"
    )


async def _hold(router: Router, search: StepSearch, reader: str, seconds: float) -> None:
    """Ask the slices to keep a step readable for ``seconds``, until all of them keep the same one.

    That step is then ``search.step``. If the slices do not agree within ``seconds``, the function
    raises `DeadlineExceeded`.
    """

    async def send(call: GroupCall) -> list[int]:
        message = HoldStep(router.table, call.group.refs, search.step, reader, seconds)
        return (await call.request(message)).steps

    deadline = Deadline(seconds)
    while True:
        replies = await router.send_to_all(send, arrays=0)
        held = [*chain(*replies)]
        if search.on_held(held):
            return
        if deadline.remaining <= 0:
            raise DeadlineExceeded(
                f"after {seconds:.0f} s the slices of table {router.table!r} have no step in common, "
                f"but steps {min(held)} to {max(held)}: push the missing microbatches of step "
                f"{min(held)}, or pull again if many clients are pulling at once"
            )
        if min(held) < search.oldest:  # a slice holds all that it may, for earlier pulls
            await asyncio.sleep(MIN_RETRY_DELAY)
