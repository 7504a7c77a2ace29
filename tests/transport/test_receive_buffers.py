"""The receive budget: bounded, aligned, fair, and tolerant of leaked buffers."""

import threading

import numpy as np
import pytest

from paramserver.rpc.receive_budget import (
    ALIGNMENT,
    MAX_TRANSFER_TIME,
    MIN_BUFFER_SIZE,
    BodyProgress,
    ReceiveBudget,
    ReceiveBuffer,
    ReceiveQuota,
    find_stalled,
    size_class,
)

MIB = 1 << 20


class Peer:
    """A fake connection that acquires buffers and counts its wake-ups."""

    def __init__(self, budget: ReceiveBudget) -> None:
        self.quota: ReceiveQuota = budget.quota(self._wake)
        self.wanted = 0
        self.woken = 0
        self.buffers: list[ReceiveBuffer] = []

    def _wake(self) -> None:
        self.woken += 1

    def ask(self, length: int = 0) -> bool:
        """Try to acquire ``length`` bytes (default: as last time); return True on success."""
        self.wanted = length or self.wanted
        buffer = self.quota.acquire(self.wanted)
        if buffer is not None:
            self.buffers.append(buffer)
        return buffer is not None

    def release(self) -> None:
        """Release the oldest buffer."""
        self.buffers.pop(0).release()


def acquired(peer: Peer, length: int) -> ReceiveBuffer:
    assert peer.ask(length)
    return peer.buffers[-1]


def test_memory_is_aligned_writable_and_of_the_length_asked() -> None:
    peer = Peer(ReceiveBudget())
    for length in (1, 5, 4096, 4097, 100_000, 3 * MIB + 1):
        memory = acquired(peer, length)
        assert len(memory.view) == length
        assert not memory.view.readonly
        assert np.frombuffer(memory.view, np.uint8).ctypes.data % ALIGNMENT == 0


@pytest.mark.parametrize("length", [1, 2, 4095, 4096, 4097, 8192, 8193, 33 * MIB, 64 * MIB])
def test_rounding_wastes_an_eighth_at_most(length: int) -> None:
    size = size_class(length)
    assert size >= length
    assert size == MIN_BUFFER_SIZE or size <= length * 9 / 8
    assert size_class(size) == size


def test_released_buffer_is_reused_and_counted_once() -> None:
    budget = ReceiveBudget(MIB)
    peer = Peer(budget)
    first = acquired(peer, 100_000)
    place = np.frombuffer(first.view, np.uint8).ctypes.data
    held = budget.held
    first.release()
    first.release()
    assert (budget.held, peer.quota.held) == (0, 0)
    second = acquired(peer, 100_001)
    assert np.frombuffer(second.view, np.uint8).ctypes.data == place
    assert (budget.held, peer.quota.held) == (held, held)


def test_idle_memory_is_bounded() -> None:
    budget = ReceiveBudget(80 * MIN_BUFFER_SIZE)
    peers = [Peer(budget), Peer(budget)]
    for peer in peers:
        for _ in range(40):
            acquired(peer, 1)
    for peer in peers:
        for _ in range(40):
            peer.release()
    assert (
        repr(budget)
        == f"<ReceiveBudget 0 of {budget.total} bytes held, {10 * MIN_BUFFER_SIZE} idle, 0 waiting>"
    )


def test_budget_is_exceeded_only_by_a_single_body() -> None:
    budget = ReceiveBudget(MIB)
    one = Peer(budget)
    other = Peer(budget)
    assert one.ask(MIB // 2)
    assert other.ask(MIB // 2)
    third = Peer(budget)
    assert not third.ask(1)
    third.quota.cancel_wait()
    one.release()
    assert not third.ask(MIB)
    third.quota.cancel_wait()
    other.release()
    assert third.ask(5 * MIB)
    assert not one.ask(1)


def test_waiters_are_served_in_fifo_order() -> None:
    budget = ReceiveBudget(MIB)
    holder = Peer(budget)
    large = Peer(budget)
    small = Peer(budget)
    assert holder.ask(MIB)
    assert not large.ask(MIB)
    assert not small.ask(MIN_BUFFER_SIZE)
    assert budget.shortfall == MIB + MIN_BUFFER_SIZE
    holder.release()
    assert (large.woken, small.woken) == (1, 0)
    assert not small.ask()
    assert large.ask()
    assert small.woken == 0
    assert not small.ask()
    large.release()
    assert small.woken == 1
    assert small.ask()
    assert budget.shortfall == 0


def test_a_large_body_does_not_starve_beside_small_ones() -> None:
    budget = ReceiveBudget(MIB)
    small = [Peer(budget) for _ in range(4)]
    for peer in small:
        assert peer.ask(MIB // 4)
    large = Peer(budget)
    assert not large.ask(MIB)
    for peer in small:
        peer.release()
        assert not peer.ask(1)
    assert large.woken == 1
    assert large.ask()
    large.release()
    assert [peer.ask() for peer in small] == [True] * 4


def test_canceled_waiter_wakes_the_next() -> None:
    budget = ReceiveBudget(MIB)
    holder = Peer(budget)
    large = Peer(budget)
    small = Peer(budget)
    assert holder.ask(MIB // 2)
    assert not large.ask(MIB)
    assert not small.ask(MIB // 4)
    large.quota.cancel_wait()
    assert small.woken == 1
    assert small.ask()
    large.quota.cancel_wait()
    assert small.woken == 1


def test_connection_at_quota_does_not_block_others() -> None:
    budget = ReceiveBudget(8 * MIB)
    greedy = Peer(budget)
    other = Peer(budget)
    for _ in range(4):
        assert greedy.ask(MIB)
    assert not greedy.ask(MIB)
    assert other.ask(4 * MIB)
    assert budget.shortfall == 0
    other.release()
    assert greedy.woken == 0
    greedy.release()
    assert greedy.woken == 1
    assert greedy.ask()


def test_leaked_buffer_is_reclaimed_from_any_thread() -> None:
    budget = ReceiveBudget(MIB)
    peer = Peer(budget)
    acquired(peer, MIB)
    view = peer.buffers[0].view
    thread = threading.Thread(target=peer.buffers.clear)
    thread.start()
    thread.join()
    assert (budget.held, peer.quota.held) == (0, 0)
    # Leaked memory is not reused while a view of it exists.
    assert acquired(peer, MIB).view.obj is not view.obj


def test_failed_allocation_is_not_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    budget = ReceiveBudget(MIB)
    peer = Peer(budget)
    with monkeypatch.context() as patched:
        patched.setattr(np, "empty", _no_memory)
        with pytest.raises(MemoryError):
            peer.ask(MIB)
    assert (budget.held, peer.quota.held) == (0, 0)
    assert peer.ask(MIB)


def _no_memory(*_: object) -> None:
    raise MemoryError


# Stalled bodies


def test_longest_stalled_body_comes_first() -> None:
    before = {
        "fast": BodyProgress(1, 60 * MIB, 9.9),
        "slow": BodyProgress(1, 60 * MIB, 9.9),
        "stuck": BodyProgress(1, 60 * MIB, 5.0),
        "stuck longer": BodyProgress(1, 60 * MIB, 4.0),
        "next": BodyProgress(1, 1, 9.9),
    }
    now = {
        "fast": BodyProgress(1, 58 * MIB, 10.4),
        "slow": BodyProgress(1, 60 * MIB - 100, 10.4),
        "stuck": BodyProgress(1, 60 * MIB, 5.0),
        "stuck longer": BodyProgress(1, 60 * MIB, 4.0),
        "next": BodyProgress(2, 60 * MIB, 10.4),
        "new": BodyProgress(1, 60 * MIB, 10.4),
    }
    assert find_stalled(before, now, 0.5) == ["stuck longer", "stuck", "slow"]


def test_slow_body_is_spared_if_it_finishes_in_time() -> None:
    size = 10 * MIB
    pace = size // int(MAX_TRANSFER_TIME - 2)
    before = {"slow": BodyProgress(1, size, 1.0)}
    assert find_stalled(before, {"slow": BodyProgress(1, size - pace, 2.0)}, 1.0) == []
    assert find_stalled(before, {"slow": BodyProgress(1, size - pace // 2, 2.0)}, 1.0) == ["slow"]
