"""The budget for bodies: bounded, aligned, fair, and safe to give back from anywhere."""

import threading

import numpy as np
import pytest

from paramserver.transport.receive_budget import (
    ALIGNMENT,
    MAX_ARRIVAL,
    SMALLEST,
    BodyProgress,
    ReceiveBudget,
    ReceiveBuffer,
    ReceiveShare,
    size_class,
    slowest_first,
)

MIB = 1 << 20


class Peer:
    """A connection as a budget sees it: it asks again when it is woken."""

    def __init__(self, budget: ReceiveBudget) -> None:
        self.share: ReceiveShare = budget.share(self._wake)
        self.wanted = 0
        self.woken = 0
        self.buffers: list[ReceiveBuffer] = []

    def _wake(self) -> None:
        self.woken += 1

    def ask(self, length: int = 0) -> bool:
        """Ask for memory, for as much as before unless a length is given; return True if it came."""
        self.wanted = length or self.wanted
        buffer = self.share.take(self.wanted)
        if buffer is not None:
            self.buffers.append(buffer)
        return buffer is not None

    def release(self) -> None:
        """Give the oldest buffer back."""
        self.buffers.pop(0).release()


def took(peer: Peer, length: int) -> ReceiveBuffer:
    assert peer.ask(length)
    return peer.buffers[-1]


def test_memory_is_aligned_writable_and_of_the_length_asked() -> None:
    peer = Peer(ReceiveBudget())
    for length in (1, 5, 4096, 4097, 100_000, 3 * MIB + 1):
        memory = took(peer, length)
        assert len(memory.view) == length
        assert not memory.view.readonly
        assert np.frombuffer(memory.view, np.uint8).ctypes.data % ALIGNMENT == 0


@pytest.mark.parametrize("length", [1, 2, 4095, 4096, 4097, 8192, 8193, 33 * MIB, 64 * MIB])
def test_rounding_wastes_an_eighth_at_most(length: int) -> None:
    size = size_class(length)
    assert size >= length
    assert size == SMALLEST or size <= length * 9 / 8
    assert size_class(size) == size


def test_what_was_given_back_is_used_again_and_counted_once() -> None:
    budget = ReceiveBudget(MIB)
    peer = Peer(budget)
    first = took(peer, 100_000)
    place = np.frombuffer(first.view, np.uint8).ctypes.data
    held = budget.held
    first.release()
    first.release()
    assert (budget.held, peer.share.held) == (0, 0)
    second = took(peer, 100_001)
    assert np.frombuffer(second.view, np.uint8).ctypes.data == place
    assert (budget.held, peer.share.held) == (held, held)


def test_idle_memory_is_bounded() -> None:
    budget = ReceiveBudget(80 * SMALLEST)
    peers = [Peer(budget), Peer(budget)]
    for peer in peers:
        for _ in range(40):
            took(peer, 1)
    for peer in peers:
        for _ in range(40):
            peer.release()
    assert (
        repr(budget)
        == f"<ReceiveBudget 0 of {budget.total} bytes held, {10 * SMALLEST} idle, 0 waiting>"
    )


def test_no_more_is_held_than_the_total_but_for_one_that_is_larger() -> None:
    budget = ReceiveBudget(MIB)
    one, other = Peer(budget), Peer(budget)
    assert one.ask(MIB // 2)
    assert other.ask(MIB // 2)
    third = Peer(budget)
    assert not third.ask(1)
    third.share.leave()
    one.release()
    assert not third.ask(MIB)
    third.share.leave()
    other.release()
    assert third.ask(5 * MIB)
    assert not one.ask(1)


def test_room_comes_in_order_and_none_overtakes() -> None:
    budget = ReceiveBudget(MIB)
    holder, large, small = Peer(budget), Peer(budget), Peer(budget)
    assert holder.ask(MIB)
    assert not large.ask(MIB)
    assert not small.ask(SMALLEST)
    assert budget.missing == MIB + SMALLEST
    holder.release()
    assert (large.woken, small.woken) == (1, 0)
    assert not small.ask()
    assert large.ask()
    assert small.woken == 0
    assert not small.ask()
    large.release()
    assert small.woken == 1
    assert small.ask()
    assert budget.missing == 0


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


def test_one_that_leaves_the_queue_makes_room_for_the_next() -> None:
    budget = ReceiveBudget(MIB)
    holder, large, small = Peer(budget), Peer(budget), Peer(budget)
    assert holder.ask(MIB // 2)
    assert not large.ask(MIB)
    assert not small.ask(MIB // 4)
    large.share.leave()
    assert small.woken == 1
    assert small.ask()
    large.share.leave()
    assert small.woken == 1


def test_one_connection_cannot_hold_it_all_and_holds_up_no_other() -> None:
    budget = ReceiveBudget(8 * MIB)
    greedy, other = Peer(budget), Peer(budget)
    for _ in range(4):
        assert greedy.ask(MIB)
    assert not greedy.ask(MIB)
    assert other.ask(4 * MIB)
    assert budget.missing == 0
    other.release()
    assert greedy.woken == 0
    greedy.release()
    assert greedy.woken == 1
    assert greedy.ask()


def test_memory_that_an_error_lost_is_free_again_from_any_thread() -> None:
    budget = ReceiveBudget(MIB)
    peer = Peer(budget)
    took(peer, MIB)
    view = peer.buffers[0].view
    thread = threading.Thread(target=peer.buffers.clear)
    thread.start()
    thread.join()
    assert (budget.held, peer.share.held) == (0, 0)
    # The lost memory is not given to another while something still looks at it.
    assert took(peer, MIB).view.obj is not view.obj


def test_a_buffer_that_cannot_be_had_is_not_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    budget = ReceiveBudget(MIB)
    peer = Peer(budget)
    with monkeypatch.context() as patched:
        patched.setattr(np, "empty", _no_memory)
        with pytest.raises(MemoryError):
            peer.ask(MIB)
    assert (budget.held, peer.share.held) == (0, 0)
    assert peer.ask(MIB)


def _no_memory(*_: object) -> None:
    raise MemoryError


# Bodies that stand still


def test_the_body_that_stood_still_for_longest_is_named_first() -> None:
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
    assert slowest_first(before, now, 0.5) == ["stuck longer", "stuck", "slow"]


def test_a_slow_body_is_let_be_if_it_will_come() -> None:
    size = 10 * MIB
    pace = size // int(MAX_ARRIVAL - 2)
    before = {"slow": BodyProgress(1, size, 1.0)}
    assert slowest_first(before, {"slow": BodyProgress(1, size - pace, 2.0)}, 1.0) == []
    assert slowest_first(before, {"slow": BodyProgress(1, size - pace // 2, 2.0)}, 1.0) == ["slow"]
