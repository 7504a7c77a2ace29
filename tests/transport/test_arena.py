"""Arrays in the arena are passed by reference, and stay unchanged while others can read them."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import numpy as np
import pytest

from paramserver.base import POLL_INTERVAL, Floats
from paramserver.rpc import ARENA, Channel, Handler, Request, Response, is_referenced
from paramserver.rpc.tcp import shared_memory
from paramserver.rpc.tcp.arena import MIN_SHARED_SIZE, Arena
from paramserver.rpc.tcp.shared_memory import ShmReader, ShmWriter
from tests.harness.wire import Query, Reply, both_loops, connected, in_virtual_time, serving

RECEIVER = """
import sys
from paramserver.rpc.tcp.shared_memory import ShmReader
reader = ShmReader.open(*map(int, sys.argv[1:]))
print(flush=True)
sys.stdin.read()
"""
SENDER = """
import sys
from paramserver.rpc.tcp.shared_memory import ARENA, ShmWriter
writer, array = ShmWriter(), ARENA.allocate(1 << 16)
array[:], writer.has_arena, pieces = 7, True, [array.data.cast("B")]
ref = writer.share(pieces, ARENA.offsets(pieces))
print(writer.descriptor, ARENA.descriptor, ref.hex(), flush=True)
sys.stdin.read()
"""


def python(code: str, *arguments: int) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def filled(value: float) -> Floats:
    array = ARENA.allocate(MIN_SHARED_SIZE)
    array[:] = value
    return array


@asynccontextmanager
async def sharing(handler: Handler) -> AsyncIterator[Channel]:
    """Yield a connection whose ends have mapped each other's arena, and that sends to ``handler``."""

    def serve(request: Request[Query]) -> Response:
        if request.message == Query("open"):
            return Response(Reply("opened"), [filled(0).data])
        response = handler(request)
        assert isinstance(response, Response)
        return response

    async with serving(serve) as server:
        await server.announce(server.address)
        async with connected(server.address) as connection:
            for _ in range(3):
                body = [filled(0).data]
                await connection.request(Query("open"), body, timeout=30, into=body)
            yield connection


def test_pages_are_freed_with_the_last_view() -> None:
    arena = Arena()
    view = arena.allocate(MIN_SHARED_SIZE)[1:][1:]
    assert os.fstat(arena.descriptor).st_blocks
    del view
    assert not os.fstat(arena.descriptor).st_blocks
    assert arena.offsets([arena.allocate(MIN_SHARED_SIZE).data]) == [0]
    assert not arena.offsets([arena.allocate(MIN_SHARED_SIZE - 1).data])
    os.close(arena.descriptor)


@both_loops
async def test_each_piece_is_shared_until_the_receiver_drops_it() -> None:
    kept: list[Floats] = []

    def keep(request: Request[Query]) -> Response:
        kept.extend(request.retain_floats() or ())
        return Response(Reply("kept"))

    async with sharing(keep) as connection:
        first = filled(1)
        second = filled(2)
        await connection.request(Query("x"), [first[8:].data], timeout=30)
        await connection.request(Query("x"), [second.data], timeout=30)
        first[-1] = 3
        assert (kept[0][-1], kept[0].flags.writeable) == (3, False), "it is the same memory"
        del kept[0]
        await connection.request(Query("x"), timeout=30)
        assert (is_referenced(first), is_referenced(second)) == (False, True)
        kept.clear()


@both_loops
@pytest.mark.parametrize("accepts_pieces", [False, True])
async def test_only_some_handlers_get_pieces(
    accepts_pieces: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Query, "accepts_pieces", accepts_pieces)
    arrays = [filled(1), filled(2)]
    found = np.empty(2 * MIN_SHARED_SIZE, np.float32)

    def count(request: Request[Query]) -> Response:
        assert (np.concatenate(request.floats()) == np.concatenate(arrays)).all()
        return Response(Reply(str(len(request.floats()))), request_body)

    async with sharing(count) as connection:
        request_body = [array.data for array in arrays]
        reply = await connection.request(Query("x"), request_body, timeout=30, into=[found.data])
    assert reply == Reply("2" if accepts_pieces else "1")
    assert (found == np.concatenate(arrays)).all()


async def test_body_is_copied_if_no_loan_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    async with sharing(lambda request: Response(Reply(str(request.by_reference)))) as connection:
        body = [filled(1).data]
        assert await connection.request(Query("x"), body, timeout=30) == Reply("True")
        monkeypatch.setattr(shared_memory, "MAX_PIECES", 0)
        assert await connection.request(Query("x"), body, timeout=30) == Reply("False")


@in_virtual_time
async def test_loan_outlasts_its_connection_until_a_frozen_receiver_dies() -> None:
    writer = ShmWriter()
    pieces = [filled(1).data]
    with python(RECEIVER, os.getpid(), writer.descriptor) as receiver:
        try:
            assert receiver.stdout is not None
            assert receiver.stdout.readline()
            receiver.send_signal(signal.SIGSTOP)
            writer.has_arena = True
            array = weakref.ref(pieces[0].obj)
            assert writer.share(pieces, ARENA.offsets(pieces))
            writer.close()
            del writer, pieces
            await asyncio.sleep(10 * POLL_INTERVAL)
            assert array() is not None
        finally:
            receiver.kill()
    await asyncio.sleep(2 * POLL_INTERVAL)
    assert array() is None


@pytest.mark.parametrize("killed", [False, True])
def test_shared_array_outlives_its_sender(killed: bool) -> None:
    with python(SENDER) as sender:
        assert sender.stdout is not None
        segment, arena, ref = sender.stdout.readline().split()
        reader = ShmReader.open(sender.pid, int(segment))
        assert reader is not None
        assert reader.open_arena(int(arena))
        (array,) = reader.body(memoryview(bytes.fromhex(ref)), 1 << 20).retain_floats() or ()
        del reader
        if killed:
            sender.kill()
    assert (array == 7).all()


@in_virtual_time
async def test_frozen_clients_keep_bounded_shared_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    old = [filled(1).data.cast("B")]
    new = [filled(2).data.cast("B")]
    size = len(old[0])
    monkeypatch.setattr(ShmWriter, "clients_allocated", 0)
    monkeypatch.setattr(shared_memory, "_SHARING_WRITERS", set())
    monkeypatch.setattr(shared_memory, "MAX_CLIENTS_SIZE", size)
    first, second, peer = writers = [ShmWriter() for _ in range(3)]
    for writer in writers:
        writer.has_arena = True
        writer.for_client = writer is not peer

    assert first.share(old, ARENA.offsets(old))
    assert second.share(old, ARENA.offsets(old))
    assert second.share(new, ARENA.offsets(new)) is None
    assert peer.share(new, ARENA.offsets(new))
    half = [new[0][: size // 2]]
    assert [bool(writer.put(half, size // 2)) for writer in writers] == [True, False, True]
    for writer in writers:
        writer.close()
    assert ShmWriter.clients_allocated == 0
