"""Requests and replies over real sockets, on asyncio's loop and on uvloop."""

import asyncio
import gc
import itertools
import socket
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver.base import ChainOwner
from paramserver.base.identity import PeerId
from paramserver.cluster.sender import LinkMonitor, ReplicationLink, ReplicationSender
from paramserver.errors import (
    AddressInUse,
    ConnectionLost,
    DeadlineExceeded,
    Moved,
    ParamserverError,
    TooLarge,
    Unreachable,
)
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.connection import MAX_IN_FLIGHT
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.tcp.server import Server
from paramserver.rpc.wire.frames import HEADER_SIZE, Flags, Limits
from paramserver.rpc.wire.registry import encode
from tests.harness.wire import (
    ME,
    SECRET,
    YOU,
    Query,
    Raw,
    Reply,
    Unregistered,
    both_loops,
    connected,
    echo,
    frame,
    in_virtual_time,
    raw_server,
    reply_with_size,
    serving,
    until,
)

SIZES = [1, 1000, 65_536, 65_537, 5_000_000]


def noise(size: int, seed: int = 1) -> bytes:
    return np.random.default_rng(seed).bytes(size)


@pytest.mark.parametrize("checksum", [False, True])
@both_loops
async def test_bodies_of_any_size_round_trip(checksum: bool) -> None:
    async with (
        serving(echo) as server,
        connected(server.address, checksum=checksum) as connection,
    ):
        for size in SIZES:
            body = noise(size)
            found = bytearray(size)
            reply = await connection.request(
                Query("x"), [body], timeout=5, into=[memoryview(found)]
            )
            assert reply == Reply("x", size)
            assert found == body


@both_loops
async def test_unix_socket_is_private_and_removed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "peer.sock"
    async with serving(echo, host=f"unix:{path}") as server:
        assert path.stat().st_mode & 0o777 == 0o600
        async with connected(server.address) as connection:
            found = bytearray(100_000)
            body = noise(100_000)
            await connection.request(Query("x"), [body], timeout=5, into=[memoryview(found)])
            assert found == body
    assert not path.exists()


@both_loops
async def test_reject_after_transport_abort_is_harmless() -> None:
    async with serving(reply_with_size) as server, connected(server.address) as connection:
        assert connection._transport is not None
        connection._transport.abort()
        connection.reject(Unreachable("it took too long"))


@both_loops
async def test_scatter_gather_with_any_buffer_type() -> None:
    whole = np.arange(50_000, dtype=np.float32)
    into = np.zeros((2, 25_000), np.float32)
    async with serving(echo) as server, connected(server.address) as connection:
        await connection.request(
            Query("x"),
            [whole[:10].data, b"", memoryview(whole[10:]).cast("B")],
            timeout=5,
            into=[into[0].data, into[1].data],
        )
    assert np.array_equal(into.ravel(), whole)


@both_loops
async def test_many_requests_share_a_connection() -> None:
    open_now = most = 0

    async def handler(request: Request) -> Response:
        nonlocal open_now, most
        open_now += 1
        most = max(most, open_now)
        for _ in range(int(request.message.word) % 7):
            await asyncio.sleep(0)
        open_now -= 1
        return Response(Reply(request.message.word))

    async with serving(handler) as server, connected(server.address) as connection:
        words = [str(number) for number in range(3 * MAX_IN_FLIGHT)]
        replies = await asyncio.gather(
            *(connection.request(Query(word), timeout=5) for word in words)
        )
        assert [reply.word for reply in replies] == words
        assert len(server.connections) == 1
    assert most <= MAX_IN_FLIGHT


# Errors


@pytest.mark.parametrize("late", [False, True])
@both_loops
async def test_remote_error_is_reraised_with_detail(late: bool) -> None:
    error = Moved(
        "elsewhere", chain_version=3, huge=2**80, words=["x"], self="a", long="x" * 5000, name=None
    )

    async def answer_late(request: Request) -> Response:
        await asyncio.sleep(0)
        raise error

    def answer(request: Request) -> Response:
        raise error

    handler = answer_late if late else answer
    async with serving(handler) as server, connected(server.address) as connection:
        for _ in range(2):
            with pytest.raises(Moved, match="elsewhere") as found:
                await connection.request(Query("x"), [bytes(100_000)], timeout=5)
            assert found.value.detail == {"chain_version": 3, "name": None}


@pytest.mark.parametrize("late", [False, True])
@both_loops
async def test_handler_exception_is_logged_and_reported(
    late: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def answer_late(request: Request) -> Response:
        raise KeyError("bug")

    def answer(request: Request) -> Response:
        raise KeyError("bug")

    handler = answer_late if late else answer
    async with serving(handler) as server, connected(server.address) as connection:
        with pytest.raises(ParamserverError, match="internal error while serving Query"):
            await connection.request(Query("x"), [bytes(100_000)], timeout=5)
        assert not connection.closed
    assert "KeyError: 'bug'" in caplog.text


@both_loops
async def test_invalid_message_fails_only_its_request() -> None:
    async with serving(reply_with_size) as server, connected(server.address) as connection:
        slow = asyncio.create_task(connection.request(Query("x"), timeout=5))
        connection._send(Unregistered(), 0, 500)
        with pytest.raises(KeyError):
            await connection.request(object(), [bytes(100_000)], timeout=5)
        assert (await slow) == Reply("x")
        assert (await connection.request(Query("y"), timeout=5)) == Reply("y")


@both_loops
async def test_oversized_frame_is_rejected_before_sending() -> None:
    small = Limits(meta=1000, body=100_000)
    released = []

    def handler(request: Request) -> Response:
        if request.message.word == "meta":
            return Response(Reply("x" * 2000))
        return Response(Reply("x"), [bytes(200_000)], on_sent=lambda: released.append(1))

    async with (
        serving(handler, limits=small) as server,
        connected(server.address, limits=small) as connection,
    ):
        for message, body in ((Query("x"), [bytes(100_001)]), (Query("x" * 1000), [])):
            with pytest.raises(TooLarge, match="the limits are 1000 \\+ 100000"):
                await connection.request(message, body, timeout=5)
        for word in ("meta", "body"):
            with pytest.raises(TooLarge):
                await connection.request(Query(word), timeout=5)
        assert not connection.closed
    assert released == [1]


@pytest.mark.parametrize("room", [None, 0, 9, 11])
@both_loops
async def test_reply_of_wrong_length_closes_connection(room: int | None) -> None:
    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    async with serving(echo) as server:
        found = bytearray(room or 0)
        into = None if room is None else [memoryview(found)]
        text = f"the reply of shard-1 to Query has 10 bytes, not {room or 0}"
        with pytest.raises(ConnectionLost, match=text):
            await pool.request(server.address, Query("x"), [b"\1" * 10], timeout=5, into=into)
        assert not any(found)
        await pool.request(server.address, Query("x"), [bytes(9)], timeout=5, into=[bytearray(9)])
        await pool.close()


@both_loops
async def test_request_numbers_wrap_and_skip_zero_and_pending() -> None:
    release = asyncio.Event()

    async def handler(request: Request) -> Response:
        if request.message.word == "wait":
            await release.wait()
        return Response(Reply(request.message.word))

    async with serving(handler) as server, connected(server.address) as connection:
        waiting = asyncio.create_task(connection.request(Query("wait"), timeout=5))
        await until(lambda: connection._pending._number == 1)
        connection._pending._number = 2**32 - 2
        for word in "abc":
            assert (await connection.request(Query(word), timeout=5)).word == word
        assert connection._pending._number == 3
        release.set()
        assert (await waiting).word == "wait"


# Timeouts and cancellation


@both_loops
async def test_timeout_error_names_the_peer() -> None:
    async def handler(request: Request) -> Response:
        if request.message.word == "never":
            await asyncio.Event().wait()
        return Response(Reply("x"))

    async with serving(handler) as server, connected(server.address) as connection:
        with pytest.raises(DeadlineExceeded) as found:
            await connection.request(Query("never"), timeout=0.05)
        text = str(found.value)
        assert text.startswith(f"no reply to Query from shard-1 at {server.address} after 0.1 s")
        assert text.endswith("check that peer, or raise cluster.timeout")
        assert not connection.closed
        assert (await connection.request(Query("x"), timeout=5)) == Reply("x")
        assert len(connection._pending) == 0


@pytest.mark.parametrize("how", ["timeout", "cancel"])
@pytest.mark.parametrize("cut", [0, 100, 300_000])
@both_loops
async def test_buffers_are_not_written_after_timeout_or_cancel(how: str, cut: int) -> None:
    arrived = asyncio.Event()
    go_on = asyncio.Event()
    size = 500_000

    async def serve(raw: Raw) -> None:
        header, _, _ = await raw.read()
        arrived.set()
        reply = frame(Reply("x"), header.request, Flags.REPLY, b"\1" * size)
        raw.send(reply[:cut])
        await go_on.wait()
        raw.send(reply[cut:])
        while True:
            header, _, _ = await raw.read()
            raw.send(frame(Reply("next"), header.request, Flags.REPLY))

    async with raw_server(serve) as address, connected(address) as connection:
        into = bytearray(size)
        asked = asyncio.create_task(
            connection.request(
                Query("x"), timeout=0.1 if how == "timeout" else 5, into=[memoryview(into)]
            )
        )
        if how == "cancel":
            await arrived.wait()
            await until(lambda: into.count(1) >= cut - 100)
            asked.cancel()
        with pytest.raises((DeadlineExceeded, asyncio.CancelledError)):
            await asked
        before = bytes(into)
        go_on.set()
        assert (await connection.request(Query("y"), timeout=5)) == Reply("next")
        assert into == before


@both_loops
async def test_server_close_cancels_handlers_and_fails_requests() -> None:
    cancelled = []

    async def handler(request: Request) -> Response:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.append(request.message.word)
            raise
        return Response(Reply("never"))

    budget = ReceiveBudget()
    async with serving(handler, budget=budget) as server, connected(server.address) as connection:
        asked = [
            asyncio.create_task(connection.request(Query(word), [bytes(100_000)], timeout=5))
            for word in "abc"
        ]
        await until(lambda: budget.held >= 300_000)
        one_more = asyncio.create_task(connection.request(Query("d"), timeout=5))
        await asyncio.sleep(0)
        await server.close(5.0)
        for task in [*asked, one_more]:
            with pytest.raises(ConnectionLost, match="shard-1 .* ended"):
                await task
        assert set(cancelled) >= set("abc")
        assert budget.held == 0
        with pytest.raises(ConnectionLost):
            await connection.request(Query("x"), timeout=5)


@both_loops
async def test_closing_calls_the_close_callbacks() -> None:
    told = []
    seen: list[Request] = []

    def handler(request: Request) -> Response:
        seen.append(request)
        request.connection.add_close_callback(lambda: told.append("server"))
        return Response(Reply("x"))

    async with serving(handler) as server:
        async with connected(server.address) as connection:
            connection.add_close_callback(lambda: told.append("client"))
            await connection.request(Query("x"), timeout=5)
        connection.add_close_callback(lambda: told.append("late"))
        assert [one for one in told if one != "server"] == ["client", "late"]
        await until(lambda: "server" in told)
        assert repr(connection).endswith("closed>")
        assert seen[0].connection.remote == YOU


# ConnectionPool


@pytest.mark.parametrize("size", [10, 5_000_000])
@both_loops
async def test_network_counts_the_frames_and_bytes_that_it_sends(size: int) -> None:
    client = TcpNetwork(YOU, SECRET)
    server = TcpNetwork(ME, SECRET)
    address, listener = await server.listen("127.0.0.1", 0, reply_with_size, ReceiveBudget())
    await listener.announce(address)  # large bodies go through shared memory
    channel = await client.connect(address, 5)
    await channel.request(Query("x"), [bytes(size)], timeout=5)
    expected = [replace(client.traffic), replace(server.traffic)]
    reply = await channel.request(Query("x"), [bytes(size)], timeout=5)
    actual = [replace(client.traffic), replace(server.traffic)]
    await channel.close()
    await listener.close(1.0)
    for sender, (message, body) in enumerate([(Query("x"), size), (reply, 0)]):
        length = HEADER_SIZE + len(encode(message)[1]) + body
        expected[sender].frames += 1
        expected[sender].bytes += length
        expected[1 - sender].received += length
    assert actual == expected


@both_loops
async def test_pool_shares_a_connection_and_reconnects() -> None:
    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    async with serving(reply_with_size) as server:
        address = server.address
        await asyncio.gather(*(pool.request(address, Query("x"), timeout=5) for _ in range(20)))
        assert len(server.connections) == 1
        for connection in server.connections:
            connection.abort()
        await until(lambda: repr(pool) == "<ConnectionPool to no address>")
        assert (await pool.request(address, Query("y"), timeout=5)) == Reply("y")
        assert repr(pool) == f"<ConnectionPool to {address}>"
    with pytest.raises((ConnectionLost, Unreachable)):
        await pool.request(address, Query("x"), timeout=1)
    await pool.close()
    with pytest.raises(ConnectionLost, match="this peer is shutting down"):
        await pool.request(address, Query("x"), timeout=1)


@in_virtual_time
async def test_canceled_push_does_not_fail_replication() -> None:
    received = asyncio.Event()
    stored = asyncio.Event()

    async def handle(request: Request) -> Response:
        if request.message.word == "batch":
            received.set()
            await stored.wait()
        return Response(Reply("stored"))

    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    async with serving(handle) as server:
        view = Mock(address=lambda _: server.address)
        sender = ReplicationSender(pool, view, LinkMonitor(lambda: 0.0), Mock())
        link = ReplicationLink(PeerId("backup", 1), ChainOwner("table", "t"))
        batch = asyncio.create_task(sender.request(link, Query("batch"), [b"1234"], 30.0, 0))
        await received.wait()
        bulk = await pool.connection(server.address, 30.0, bulk=True)
        bulk._sender.output._transport = Mock(get_write_buffer_size=lambda: 1)  # the link is full
        push = asyncio.create_task(
            pool.request(server.address, Query("push"), [bytes(1 << 20)], timeout=30.0)
        )
        await asyncio.sleep(0)
        push.cancel()
        await asyncio.wait({push})
        assert bulk.closed
        stored.set()
        assert await batch == Reply("stored")
        await pool.close()


@both_loops
async def test_waiting_for_shared_connect_uses_own_timeout() -> None:
    async def mute(raw: Raw) -> None:
        await raw.rest()

    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    async with raw_server(mute, handshake_first=False) as address:
        patient = asyncio.create_task(pool.request(address, Query("x"), timeout=30))
        await asyncio.sleep(0)
        with pytest.raises(Unreachable, match=r"no connection within 0\.1 s"):
            await pool.request(address, Query("y"), timeout=0.1)
        patient.cancel()
        with pytest.raises(asyncio.CancelledError):
            await patient
    await pool.close()


@both_loops
async def test_drop_aborts_connect_attempts() -> None:
    reached = asyncio.Event()

    async def frozen(raw: Raw) -> None:
        reached.set()
        await raw.rest()

    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    async with raw_server(frozen, handshake_first=False) as address:
        asked = [asyncio.create_task(pool.request(address, Query("x"), timeout=30)) for _ in "ab"]
        await reached.wait()
        await pool.drop(address)
        for one in asked:
            with pytest.raises(ConnectionLost, match="the peer was removed"):
                await one
    await pool.close()


@both_loops
async def test_connection_opened_during_pool_close_is_closed() -> None:
    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    async with serving(reply_with_size) as server:
        asked = asyncio.create_task(pool.request(server.address, Query("x"), timeout=5))
        await until(lambda: len(server.connections) == 1)
        await pool.close()
        with pytest.raises(ConnectionLost):
            await asked
        await until(lambda: server.connections == [])


@pytest.mark.parametrize("iterations", range(5))
@both_loops
async def test_server_that_closes_while_it_accepts_leaks_no_socket(iterations: int) -> None:
    with socket.socket() as client:
        async with serving(reply_with_size) as server:
            client.connect(("127.0.0.1", int(server.address.rpartition(":")[2])))
            for _ in range(iterations):
                await asyncio.sleep(0)
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})
        gc.collect()  # a leaked socket warns, which fails the test


@both_loops
async def test_a_port_in_use_is_named() -> None:
    async with serving(reply_with_size) as server:
        port = int(server.address.rpartition(":")[2])
        with pytest.raises(AddressInUse, match=f"port {port} of 127.0.0.1"):
            await Server(ME, SECRET, reply_with_size).listen("127.0.0.1", port)


@both_loops
async def test_ipv6_addresses_use_brackets() -> None:
    seen = []

    def handler(request: Request) -> Response:
        seen.append(request.connection.address)
        return reply_with_size(request)

    try:
        async with serving(handler, host="::1") as server:
            assert server.address.startswith("[::1]:")
            async with connected(server.address) as connection:
                await connection.request(Query("x"), timeout=5)
            assert seen[0].startswith("[::1]:")
    except ParamserverError as error:
        pytest.skip(f"no IPv6 here: {error}")


@both_loops
async def test_bodies_wait_for_memory_in_fifo_order() -> None:
    budget = ReceiveBudget(1 << 20)
    turn = itertools.count()
    order: list[tuple[int, str]] = []
    gate = asyncio.Event()

    async def handler(request: Request) -> Response:
        order.append((next(turn), request.message.word))
        await gate.wait()
        return reply_with_size(request)

    async with serving(handler, budget=budget) as server:
        pools = [ConnectionPool(TcpNetwork(YOU, SECRET)) for _ in range(4)]
        asked = []
        for word, one in zip("abcd", pools, strict=True):
            await one.connection(server.address, 5, bulk=True)
            asked.append(
                asyncio.create_task(
                    one.request(server.address, Query(word), [bytes(1 << 20)], timeout=5)
                )
            )
            await until(lambda: len(order) == 1)
            await until(lambda: repr(budget).endswith(f"{len(asked) - 1} waiting>"))
        assert budget.held == 1 << 20
        gate.set()
        for task in asked:
            assert (await task).size == 1 << 20
        assert [word for _, word in order] == list("abcd")
        for one in pools:
            await one.close()


@both_loops
async def test_closed_connection_leaves_the_memory_queue() -> None:
    budget = ReceiveBudget(1 << 20)
    gate = asyncio.Event()

    async def handler(request: Request) -> Response:
        await gate.wait()
        return reply_with_size(request)

    async with serving(handler, budget=budget) as server, connected(server.address) as holder:
        first = asyncio.create_task(holder.request(Query("a"), [bytes(1 << 20)], timeout=5))
        await until(lambda: budget.held > 0)
        async with connected(server.address) as other:
            second = asyncio.create_task(other.request(Query("b"), [bytes(9000)], timeout=5))
            await until(lambda: "1 waiting" in repr(budget))
            server.connections[-1].abort()
            with pytest.raises(ConnectionLost):
                await second
        assert "0 waiting" in repr(budget)
        gate.set()
        assert (await first) == Reply("a", 1 << 20)
