"""Which replies the send budget admits, and which clients it disconnects."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pytest

from paramserver.errors import Overloaded
from paramserver.rpc.send_budget import MAX_SMALL_REPLY, READ_CHECK_INTERVAL, SendBudget, SendQuota

MIB = 1 << 20


def pull(quota: SendQuota, body: memoryview) -> Callable[[], None] | None:
    try:
        quota.require_room(0, [body])
    except Overloaded:
        return None
    return quota.charge([body])


def reply_of(size: int) -> memoryview:
    """Return a new buffer that takes no memory."""
    return np.broadcast_to(np.uint8(0), size).data


@dataclass
class Puller:
    """A client that asks for ``wanted`` replies in turn, and reads ``rate`` bytes a second."""

    quota: SendQuota
    rate: int
    wanted: int
    release: Callable[[], None] | None = None
    left: int = 0
    delivered: int = 0
    disconnects: int = 0

    def spend_a_second(self, size: int) -> None:
        if self.release is None and self.wanted:
            self.release = pull(self.quota, reply_of(size))
            self.left = size
        if self.release is not None:
            self.delivered += self.rate
            self.left -= self.rate
            if self.left <= 0:
                self.release = self.release()
                self.wanted -= 1


def run(budget: SendBudget, clients: list[Puller], size: int, seconds: int) -> None:
    for second in range(seconds):
        for client in clients:
            client.spend_a_second(size)
            assert budget.held < budget.total + size + MIB
        if second % READ_CHECK_INTERVAL == 0:
            slow = budget.check({one.quota: one.delivered for one in clients if one.quota.frames})
            for client in [one for one in clients if one.quota in slow]:
                client.release = client.release()
                client.quota = SendQuota(budget, client.quota.client)
                client.disconnects += 1


def test_shared_weights_count_once_and_may_exceed_the_budget() -> None:
    budget = SendBudget(16 * MIB)
    weights = reply_of(40 * MIB)
    releases = [pull(SendQuota(budget, str(i)), weights[:]) for i in range(500)]
    assert budget.held // MIB == 40
    late = SendQuota(budget, "late")
    assert pull(late, reply_of(MIB)) is None
    releases.append(pull(late, reply_of(MAX_SMALL_REPLY)))
    assert pull(late, reply_of(1)) is None
    for release in releases:
        release()
    assert (budget.held, budget.buffers) == (0, {})


@pytest.mark.parametrize("rate", [0, 1000, 50_000])
def test_fast_clients_get_past_500_slow_ones_that_keep_asking(rate: int) -> None:
    budget = SendBudget(128 * MIB)
    slow = [Puller(SendQuota(budget, str(i)), rate, 100) for i in range(500)]
    run(budget, slow, 8 * MIB, 4)
    fast = [Puller(SendQuota(budget, name), 8 * MIB, 10) for name in "ab"]
    run(budget, slow + fast, 8 * MIB, 24)
    assert [(one.wanted, one.disconnects) for one in fast] == [(0, 0)] * 2


@pytest.mark.parametrize(("count", "disconnects"), [(16, 0), (32, 1)])
def test_clients_on_a_slow_link_all_get_80_million_weights(count: int, disconnects: int) -> None:
    budget = SendBudget(256 * MIB)
    clients = [Puller(SendQuota(budget, str(i)), 400_000, 20) for i in range(count)]
    run(budget, clients, 16 * MIB, 80 * count)
    assert not any(one.wanted for one in clients)
    assert max(one.disconnects for one in clients) == disconnects


def test_a_stalled_client_stays_while_nobody_waits() -> None:
    budget = SendBudget(16 * MIB)
    stalled = Puller(SendQuota(budget, "stalled"), 0, 1)
    run(budget, [stalled], 32 * MIB, 20)
    assert not stalled.disconnects
