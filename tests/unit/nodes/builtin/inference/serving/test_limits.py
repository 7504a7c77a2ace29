"""No client can exhaust the prediction service's memory, or starve the other clients."""

import asyncio
import contextlib
import json
import socket
import threading
import tracemalloc
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from aiohttp import web

import paramserver
from nodes.builtin.data import Schema
from nodes.builtin.inference.serving import costs, service
from nodes.builtin.inference.serving.batching import Batcher
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import write_model
from nodes.errors import DataError
from paramserver.base import cancel_and_wait
from paramserver.monitor.status import connections
from tests.harness.wire import in_virtual_time
from tests.unit.nodes.builtin.inference.serving.test_service import post, probabilities, serving
from tests.unit.nodes.builtin.inference.test_sparse_models import LINEAR, save

ROW = {"text": "w1 w2"}
LONG_ROW = {"text": "w3 " * 3000}
HEAD = b"POST /predict HTTP/1.1\r\nHost: localhost\r\n"


@pytest.fixture(scope="module")
def topics(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    text = "text,y\n" + "".join(f"w{i} w{i + 1},c{i % 20}\n" for i in range(100))
    steps = [
        {"type": "tokenize", "columns": "text", "ngrams": [1, 2]},
        {"type": "ids", "columns": "text"},
    ]
    return save(tmp_path_factory.mktemp("topics"), text, LINEAR, pipeline=steps)


async def test_large_requests_are_refused_or_computed_in_parts(topics: TrainedModel) -> None:
    rows = [LONG_ROW, ROW] * 50
    async with serving(topics) as client:
        tracemalloc.start()
        try:
            text = await post(client, {"text": "w1 " * 300_000})
            objects = await post(client, b"{" * 1_000_000)
            status, answer = await post(client, rows)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        _, invalid = await post(client, [*rows[:10], {}])
    assert (text[0], objects[0], status) == (413, 413, 200)
    assert "shorten 'text'" in text[1]["error"]
    assert peak < costs.BATCH_COST
    np.testing.assert_allclose(probabilities(answer), np.tile(topics.predict(rows[:2]), (50, 1)))
    assert invalid["error"].startswith("row 10: no column 'text'")


def test_values_that_would_take_quadratic_memory_reach_no_reader(tmp_path: Path) -> None:
    config = ModelConfig.model_validate(
        {"inputs": {"x": [2]}, "layers": [{"inputs": ["x"]}], "loss": "mean_squared_error"}
    )
    model = Model(config, (2,), 1)
    schema = Schema("regression", (2,), 1)
    write_model(tmp_path / "model.safetensors", model.initial_weights(0), model, schema, "{}")
    predictor = Predictor(paramserver.load(tmp_path))
    (part,) = predictor.split([{"x": [1, 2], "ignored": [{"a": 1}, 2]}])
    assert predictor.predict([part.rows]) == predictor.predict([[[1, 2]]])
    with pytest.raises(costs.RequestTooLarge, match="2,000 columns"):
        next(predictor.split([{f"x{i}": 0} for i in range(2000)]))
    with pytest.raises(DataError, match="row 1: expected numbers"):
        next(predictor.split([[0, 0], [0, "x"]]))


async def test_small_requests_pass_large_ones(topics: TrainedModel) -> None:
    batcher = Batcher(Predictor(topics), lambda *_: None)
    running = asyncio.create_task(batcher.run())
    events: list[str] = []
    await asyncio.gather(
        batcher.predict([LONG_ROW] * 10, lambda _: events.append("part")),
        *(batcher.predict([LONG_ROW], lambda _: events.append("long")) for _ in range(10)),
        batcher.predict([ROW], lambda _: events.append("small")),
    )
    await cancel_and_wait(running)
    assert events.index("small") <= 2
    assert events.count("part") > 2


async def test_uploads_give_way_to_small_requests(
    topics: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MAX_BUFFERED_BYTES", 100_000)
    monkeypatch.setattr(service, "MAX_PENDING_BYTES", 0)
    async with serving(topics) as client:
        async with client.get("/livez") as response:
            reader, writer = await asyncio.open_connection(response.url.host, response.url.port)
        writer.write(HEAD + b"Content-Length: 999999\r\n\r\n")
        for _ in range(12):
            writer.write(b" " * 10_000)
            assert (await post(client, ROW))[0] == 200
        assert b" 503 " in await reader.readline()
        writer.close()
        assert (await post(client, LONG_ROW))[0] == 503


async def test_a_body_of_tiny_chunks_is_read_intact(topics: TrainedModel) -> None:
    rows = [{"text": f"w{i}"} for i in range(200)]

    async def chunks() -> AsyncIterator[bytes]:
        for character in json.dumps(rows):
            yield character.encode()

    async with serving(topics) as client:
        assert await post(client, chunks()) == await post(client, rows)


async def test_a_stuck_service_is_not_ready(
    topics: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    barrier = threading.Barrier(2, timeout=30)

    def hang(*_: Any) -> Any:
        barrier.wait()
        barrier.wait()
        return [[{}]]

    monkeypatch.setattr(Predictor, "predict", hang)
    monkeypatch.setattr(service, "STUCK_AFTER", 0)
    async with serving(topics) as client:
        request = asyncio.create_task(post(client, ROW))
        await asyncio.to_thread(barrier.wait)
        assert (await client.get("/readyz")).status == 503
        await asyncio.to_thread(barrier.wait)
        await request
        assert (await client.get("/readyz")).status == 200


@pytest.mark.parametrize(
    "sent", [HEAD + b"\r\n", HEAD + b"a: %b\r\n" % (b"x" * 8000) * 7], ids=["response", "headers"]
)
@in_virtual_time
async def test_stalled_clients_share_one_limit(
    sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        return web.Response(body=b"x" * 56_000 if request.method == "POST" else b"ok")

    monkeypatch.setattr(connections, "MAX_BUFFERED_BYTES", 300_000)
    server = connections.HttpServer(respond, 100)
    listener = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
    listener.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    address = listener.sockets[0].getsockname()
    reader, writer = await asyncio.open_connection(*address)
    with contextlib.ExitStack() as stack:
        for _ in range(20):
            stalled = stack.enter_context(socket.socket())
            stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            stalled.connect(address)
            stalled.sendall(sent)
            await asyncio.sleep(0.01)
            writer.write(b"GET /?a=b HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await reader.readuntil(b"\r\n\r\nok")
        assert 3 <= len(server.clients) <= 6
        assert server.clients[0].buffered == 0
    writer.close()
    listener.close()
    await server.close(1)
    await asyncio.sleep(0.01)
    assert (server.buffered, server.closing) == (0, 0)
