"""Large bodies between processes of one machine lie in memory that both sides share."""

from __future__ import annotations

import fcntl
import gc
import os
from pathlib import Path

import pytest

from paramserver.errors import BadMessage, ConnectionLost
from paramserver.transport.requests import Request, Response
from paramserver.transport.tcp import connection as connections
from paramserver.transport.tcp.shared_memory import (
    BLOCK,
    LASTING,
    MOST,
    SharedBody,
    ShmReader,
    ShmWriter,
)
from tests.harness.wire import Ask, Told, both_loops, connected, echo, serving

LARGE = 100_000


def pair(size: int) -> tuple[ShmWriter, ShmReader]:
    outbox = ShmWriter(size)
    inbox = ShmReader.open(os.getpid(), outbox.descriptor)
    assert inbox is not None
    return outbox, inbox


def send(outbox: ShmWriter, inbox: ShmReader, body: bytes) -> SharedBody | None:
    place = outbox.put([memoryview(body)[:1], memoryview(body)[1:]], len(body))
    return None if place is None else inbox.body(memoryview(place), len(body))


def test_the_room_of_a_body_is_free_once_it_is_released() -> None:
    outbox, inbox = pair(4 * (LARGE + 2 * BLOCK))
    bodies = [send(outbox, inbox, bytes([number]) * LARGE) for number in range(4)]
    assert send(outbox, inbox, bytes(LARGE)) is None, "there is room for four"
    for number, body in enumerate(bodies):
        assert body is not None
        assert body.view == bytes([number]) * LARGE
    assert bodies[1] is not None
    bodies[1].release()
    again = send(outbox, inbox, b"\7" * LARGE)
    assert again is not None
    assert again.view == b"\7" * LARGE
    assert bodies[2] is not None
    assert bodies[2].view == b"\2" * LARGE, "the others stay as they are"
    assert send(outbox, inbox, bytes(LARGE)) is None
    del bodies[3], again
    gc.collect()
    assert send(outbox, inbox, bytes(LARGE)) is not None, "nothing refers to the last one any more"


def test_numbers_keep_the_memory_of_their_body() -> None:
    outbox, inbox = pair(LARGE + 2 * BLOCK)
    body = send(outbox, inbox, b"\1" * LARGE)
    assert body is not None
    numbers = body.retain_floats()
    assert numbers is not None
    piece = numbers[-2:]
    del body, numbers
    gc.collect()
    assert send(outbox, inbox, bytes(LARGE)) is None, "a piece of it is still needed"
    assert piece.tobytes() == b"\1" * 8
    del piece
    assert send(outbox, inbox, bytes(LARGE)) is not None


def test_a_large_body_is_not_kept() -> None:
    outbox, inbox = pair(LASTING + 2 * BLOCK + 4)
    body = send(outbox, inbox, bytes(LASTING + 4))
    assert body is not None
    assert body.retain_floats() is None


def test_no_other_place_is_read() -> None:
    outbox, inbox = pair(1 << 20)
    place = outbox.put([memoryview(bytes(LARGE))], LARGE)
    assert place is not None
    with pytest.raises(BadMessage, match="no body of 100000 bytes"):
        inbox.body(memoryview(place), LARGE - 1)
    for start, length in ((1 << 19, LARGE), (0, 1 << 20), (1 << 40, 1)):
        wrong = start.to_bytes(8, "little") + length.to_bytes(8, "little")
        with pytest.raises(BadMessage):
            inbox.body(memoryview(wrong), 1 << 30)


def test_memory_that_the_other_side_could_shrink_is_not_opened() -> None:
    descriptor = os.memfd_create("loose", os.MFD_ALLOW_SEALING)
    try:
        os.ftruncate(descriptor, 1 << 20)
        assert ShmReader.open(os.getpid(), descriptor) is None
        fcntl.fcntl(descriptor, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)
        assert ShmReader.open(os.getpid(), descriptor) is None
    finally:
        os.close(descriptor)
    assert ShmReader.open(0, 3) is None, "a process in a container of its own has no number here"


@both_loops
async def test_large_bodies_of_a_unix_connection_lie_there_both_ways() -> None:
    kinds = []

    def note(request: Request[Ask]) -> Response:
        kinds.append(type(request._sink).__name__)
        return echo(request)

    async with serving(note) as server:
        await server.announce(server.address)
        async with connected(server.address) as connection:
            for length in (10, LARGE, LARGE, 3 * LARGE):
                body, found = os.urandom(length), bytearray(length)
                await connection.request(
                    Ask("x"),
                    [body],
                    timeout=20,
                    into=[memoryview(found)[:7], memoryview(found)[7:]],
                )
                assert found == body
    assert kinds[0] == "ReceiveBuffer"
    assert kinds[2:] == ["SharedBody"] * 2


def test_all_connections_of_a_process_take_so_much_at_most(monkeypatch: pytest.MonkeyPatch) -> None:
    before = ShmWriter.all_taken
    monkeypatch.setattr(ShmWriter, "all_taken", MOST - 2 * LARGE)
    (one, inbox), (other, _) = pair(1 << 20), pair(1 << 20)
    held = send(one, inbox, bytes(LARGE))
    assert held is not None
    assert other.put([memoryview(bytes(LARGE))], LARGE) is None
    held.release()
    assert send(one, inbox, bytes(LARGE)) is not None, "it has that room already"
    one.close()
    assert other.put([memoryview(bytes(LARGE))], LARGE) is not None
    other.close()
    assert ShmWriter.all_taken == MOST - 2 * LARGE
    monkeypatch.setattr(ShmWriter, "all_taken", before)


@both_loops
async def test_a_closed_connection_leaves_no_memory_and_no_descriptor() -> None:
    def maps() -> int:
        return Path("/proc/self/maps").read_text().count("memfd:paramserver")

    def descriptors() -> int:
        links = [os.readlink(path) for path in Path("/proc/self/fd").iterdir() if path.is_symlink()]
        return sum("memfd:paramserver" in link for link in links)

    gc.collect()
    gc.disable()
    try:
        async with serving(echo) as server:
            await server.announce(server.address)
            for _ in range(3):
                async with connected(server.address) as connection:
                    body = bytearray(LARGE)
                    for _ in range(2):
                        await connection.request(
                            Ask("x"), [body], timeout=9, into=[memoryview(body)]
                        )
                    assert maps() == 4
        assert maps() == 0
        assert descriptors() == 0
    finally:
        gc.enable()


@both_loops
async def test_what_finds_no_room_goes_through_the_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "ShmWriter", lambda: ShmWriter(2 * LARGE))
    kept = []

    def keep(request: Request[Ask]) -> Response:
        kept.append((request.keep(), request.body))
        return Response(Told("kept"))

    async with serving(keep) as server:
        await server.announce(server.address)
        async with connected(server.address) as connection:
            await connection.request(Ask("x"), timeout=20)
            for number in range(3):
                await connection.request(Ask("x"), [bytes([number]) * LARGE], timeout=20)
        names = [type(sink).__name__ for sink, _ in kept[1:]]
        assert names == ["SharedBody", "ReceiveBuffer", "ReceiveBuffer"]
        for number, (sink, body) in enumerate(kept[1:]):
            assert body == bytes([number]) * LARGE, "it outlives its connection"
            sink.release()


@both_loops
async def test_a_place_without_memory_ends_the_connection() -> None:
    async with serving(echo) as server, connected(server.address) as connection:
        assert connection._sender is not None
        connection._sender.outbox = ShmWriter(1 << 20)
        with pytest.raises(ConnectionLost):
            await connection.request(Ask("x"), [bytes(LARGE)], timeout=5)
