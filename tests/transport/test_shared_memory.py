"""Local processes pass large bodies through shared memory."""

from __future__ import annotations

import fcntl
import gc
import os
import struct
from pathlib import Path

import pytest

from paramserver.errors import BadMessage, ConnectionLost
from paramserver.operating_system import F_ADD_SEALS, F_SEAL_SHRINK, _empty_memfd
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp import connection as connections
from paramserver.rpc.tcp.shared_memory import (
    BLOCK_SIZE,
    MAX_PROCESS_SIZE,
    MAX_REFERENCES,
    MAX_RETAINED_SIZE,
    SharedBody,
    ShmReader,
    ShmWriter,
)
from tests.harness.wire import Query, Reply, both_loops, connected, echo, serving

LARGE = 100_000


def pair(size: int) -> tuple[ShmWriter, ShmReader]:
    shm_writer = ShmWriter(size)
    shm_reader = ShmReader.open(os.getpid(), shm_writer.descriptor)
    assert shm_reader is not None
    return shm_writer, shm_reader


def send(shm_writer: ShmWriter, shm_reader: ShmReader, body: bytes) -> SharedBody | None:
    place = shm_writer.put([memoryview(body)[:1], memoryview(body)[1:]], len(body))
    return None if place is None else shm_reader.body(memoryview(place), len(body))


def test_released_body_frees_its_space() -> None:
    shm_writer, shm_reader = pair(4 * (LARGE + 2 * BLOCK_SIZE))
    bodies = [send(shm_writer, shm_reader, bytes([number]) * LARGE) for number in range(4)]
    assert send(shm_writer, shm_reader, bytes(LARGE)) is None, "there is room for four"
    for number, body in enumerate(bodies):
        assert body is not None
        assert body.view == bytes([number]) * LARGE
    assert bodies[1] is not None
    bodies[1].release()
    again = send(shm_writer, shm_reader, b"\7" * LARGE)
    assert again is not None
    assert again.view == b"\7" * LARGE
    assert bodies[2] is not None
    assert bodies[2].view == b"\2" * LARGE, "the others stay as they are"
    assert send(shm_writer, shm_reader, bytes(LARGE)) is None
    del bodies[3], again
    gc.collect()
    assert send(shm_writer, shm_reader, bytes(LARGE)) is not None, (
        "nothing refers to the last one any more"
    )


def test_retained_array_keeps_body_alive() -> None:
    shm_writer, shm_reader = pair(LARGE + 2 * BLOCK_SIZE)
    body = send(shm_writer, shm_reader, b"\1" * LARGE)
    assert body is not None
    numbers = body.retain_floats()
    assert numbers is not None
    piece = numbers[0][-2:]
    del body, numbers
    gc.collect()
    assert send(shm_writer, shm_reader, bytes(LARGE)) is None, "a piece of it is still needed"
    assert piece.tobytes() == b"\1" * 8
    del piece
    assert send(shm_writer, shm_reader, bytes(LARGE)) is not None


def test_large_body_cannot_be_retained() -> None:
    shm_writer, shm_reader = pair(MAX_RETAINED_SIZE + 2 * BLOCK_SIZE + 4)
    body = send(shm_writer, shm_reader, bytes(MAX_RETAINED_SIZE + 4))
    assert body is not None
    assert body.retain_floats() is None


def test_invalid_reference_is_rejected() -> None:
    shm_writer, shm_reader = pair(1 << 20)
    place = shm_writer.put([memoryview(bytes(LARGE))], LARGE)
    assert place is not None
    with pytest.raises(BadMessage, match="reference: 100000 bytes"):
        shm_reader.body(memoryview(place), LARGE - 1)
    unused = (1 << 19, 0, LARGE)
    too_long = (MAX_REFERENCES, 0, 1 << 21)
    beyond = (1 << 40, 0, 1)
    for wrong in (unused, too_long, beyond, (0, 0, 1), (MAX_REFERENCES, 0), ()):
        with pytest.raises(BadMessage):
            shm_reader.body(memoryview(struct.pack(f"<{len(wrong)}Q", *wrong)), 1 << 30)


def test_unsealed_segment_is_not_mapped() -> None:
    descriptor = _empty_memfd("loose")
    try:
        os.ftruncate(descriptor, 1 << 20)
        assert ShmReader.open(os.getpid(), descriptor) is None
        fcntl.fcntl(descriptor, F_ADD_SEALS, F_SEAL_SHRINK)
        assert ShmReader.open(os.getpid(), descriptor) is None
    finally:
        os.close(descriptor)
    assert ShmReader.open(0, 3) is None, "a process in a container of its own has no PID here"


@both_loops
async def test_large_bodies_use_shared_memory_in_both_directions() -> None:
    kinds = []

    def note(request: Request[Query]) -> Response:
        kinds.append(type(request._sink).__name__)
        return echo(request)

    async with serving(note) as server:
        await server.announce(server.address)
        async with connected(server.address) as connection:
            for length in (10_000, LARGE, LARGE, 3 * LARGE):
                body = os.urandom(length)
                found = bytearray(length)
                await connection.request(
                    Query("x"),
                    [body],
                    timeout=20,
                    into=[memoryview(found)[:7], memoryview(found)[7:]],
                )
                assert found == body
    assert kinds[0] == "ReceiveBuffer"
    assert kinds[2:] == ["SharedBody"] * 2


def test_shared_memory_per_process_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    before = ShmWriter.total_allocated
    monkeypatch.setattr(ShmWriter, "total_allocated", MAX_PROCESS_SIZE - 2 * LARGE)
    one, shm_reader = pair(1 << 20)
    other, _ = pair(1 << 20)
    held = send(one, shm_reader, bytes(LARGE))
    assert held is not None
    assert other.put([memoryview(bytes(LARGE))], LARGE) is None
    held.release()
    assert send(one, shm_reader, bytes(LARGE)) is not None, "it has that room already"
    one.close()
    assert other.put([memoryview(bytes(LARGE))], LARGE) is not None
    other.close()
    assert ShmWriter.total_allocated == MAX_PROCESS_SIZE - 2 * LARGE
    monkeypatch.setattr(ShmWriter, "total_allocated", before)


@both_loops
async def test_a_closed_connection_leaves_no_memory_and_no_descriptor() -> None:
    def maps() -> list[int]:
        lines = Path("/proc/self/maps").read_text().splitlines()
        inodes = [int(line.split()[4]) for line in lines if "memfd:paramserver" in line]
        return [inode for inode in inodes if inode not in earlier]

    def descriptors() -> list[int]:
        paths = [path for path in Path("/proc/self/fd").iterdir() if path.is_symlink()]
        inodes = [path.stat().st_ino for path in paths if "memfd:paramserver" in os.readlink(path)]
        return [inode for inode in inodes if inode not in earlier]

    earlier = set[int]()  # the segments that other tests of this process still hold
    earlier.update(maps(), descriptors())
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
                            Query("x"), [body], timeout=9, into=[memoryview(body)]
                        )
                    assert len(maps()) == 4
        assert not maps()
        assert not descriptors()
    finally:
        gc.enable()


@both_loops
async def test_full_segment_falls_back_to_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "ShmWriter", lambda _: ShmWriter(2 * LARGE))
    kept = []

    def keep(request: Request[Query]) -> Response:
        kept.append((request.keep(), request.body))
        return Response(Reply("kept"))

    async with serving(keep) as server:
        await server.announce(server.address)
        async with connected(server.address) as connection:
            await connection.request(Query("x"), timeout=20)
            for number in range(3):
                await connection.request(Query("x"), [bytes([number]) * LARGE], timeout=20)
        names = [type(sink).__name__ for sink, _ in kept[1:]]
        assert names == ["SharedBody", "ReceiveBuffer", "ReceiveBuffer"]
        for number, (sink, body) in enumerate(kept[1:]):
            assert body == bytes([number]) * LARGE, "it outlives its connection"
            sink.release()


@both_loops
async def test_reference_to_unmapped_segment_closes_connection() -> None:
    async with serving(echo) as server, connected(server.address) as connection:
        assert connection._sender is not None
        connection._sender.shm_writer = ShmWriter(1 << 20)
        with pytest.raises(ConnectionLost):
            await connection.request(Query("x"), [bytes(LARGE)], timeout=5)
