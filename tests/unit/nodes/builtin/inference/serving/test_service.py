"""The prediction service, over real sockets."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np
import pytest

import paramserver
from nodes.builtin.data import Schema
from nodes.builtin.inference.serving import service
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import write_model
from paramserver.errors import AddressInUse, UserError
from tests.harness.process import ROOT
from tests.harness.tables import build_model

ROW = {"hours": 12000, "temperature": 55.1, "vibration": 2.4, "maker": "Brink", "outdoors": True}
VALUES = [
    None,
    True,
    0,
    -3,
    2.5,
    1e30,
    1e300,
    10**400,
    float("nan"),
    "",
    "7",
    " Aller ",
    "NA",
    "x",
    [1],
    {},
]


@pytest.fixture(scope="module")
def pumps(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    text = (ROOT / "examples/pumps.csv").read_text()
    return build_model(tmp_path_factory.mktemp("pumps"), text, label="state")


@contextlib.asynccontextmanager
async def serving(trained: TrainedModel) -> AsyncIterator[aiohttp.ClientSession]:
    async with (
        service.PredictionService(Predictor(trained)).listening("127.0.0.1", 0) as address,
        aiohttp.ClientSession(f"http://{address}") as client,
    ):
        yield client


async def post(client: aiohttp.ClientSession, body: Any, **options: Any) -> tuple[int, Any]:
    data = json.dumps(body) if isinstance(body, dict | list) else body
    async with client.post("/predict", data=data, **options) as response:
        return response.status, await response.json()


def probabilities(predictions: Any) -> list[list[float]]:
    return [list(one["probabilities"].values()) for one in predictions]


@pytest.mark.parametrize("column", ["hours", "maker", "outdoors"])
def test_any_value_gives_the_result_of_predict_or_names_its_column(
    pumps: TrainedModel, column: str
) -> None:
    predictor = Predictor(pumps)
    requests = [[ROW | {column: value}] for value in VALUES]
    for request, in_a_batch in zip(requests, predictor.predict(requests), strict=True):
        (alone,) = predictor.predict([request])
        try:
            expected = pumps.predict(request)
        except UserError:
            assert all(isinstance(one, UserError) for one in (alone, in_a_batch)), request
            assert repr(column) in str(alone)
        else:
            for outcome in (alone, in_a_batch):
                np.testing.assert_allclose(probabilities(outcome), expected, atol=1e-7)


async def test_concurrent_requests_get_their_own_answers_in_few_batches(
    pumps: TrainedModel,
) -> None:
    requests = [[ROW | {"hours": 500 * i + j} for j in range(1 + i % 3)] for i in range(30)]
    async with serving(pumps) as client:
        answers = await asyncio.gather(*(post(client, rows) for rows in requests))
        status, single = await post(client, ROW | {"ignored": [1, {}]}, expect100=True)
        metrics = await (await client.get("/metrics")).text()
        model = await (await client.get("/model")).json()
        assert (await client.get("/readyz")).status == 200
        assert await post(client, []) == (200, [])
    expected = pumps.predict([row for rows in requests for row in rows])
    actual = probabilities([one for _, answer in answers for one in answer])
    np.testing.assert_allclose(actual, expected, atol=1e-7)
    assert (status, single["class"]) == (200, pumps.predict_classes(ROW)[0])
    values = dict(line.rsplit(" ", 1) for line in metrics.splitlines() if line[0] != "#")
    assert float(values['paramserver_predict_requests_total{status="200"}']) == 31
    assert float(values["paramserver_predict_batch_rows_count"]) < 31
    assert (model["columns"]["maker"], model["classes"]) == ("category", list(pumps.class_names))


async def test_bad_requests_get_one_line(
    pumps: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "MAX_BODY_BYTES", 100_000)
    misspelled = {"Hours" if name == "hours" else name: value for name, value in ROW.items()}

    async def chunks() -> AsyncIterator[bytes]:
        yield b" " * 100_001

    async with serving(pumps) as client:
        for body, status, text in [
            ([ROW, ROW | {"hours": "soon"}], 422, "row 1: column 'hours' is 'soon', not a number"),
            ([ROW, misspelled], 422, "row 1: no column 'hours'; send null"),
            ([ROW, 5], 422, "row 1: expected an object"),
            (["/etc/passwd"], 422, "expected a list of rows"),
            (b'"/etc/passwd"', 400, "expected one row"),
            (b"\xff{", 400, "not valid JSON"),
            (b"[" * 50_000, 400, "not valid JSON"),
            (b"[" * 500 + b"]" * 500, 422, "nested too deeply"),
            ([ROW] * 3 + [ROW | {"maker": [{"a": 1}]}], 422, "row 3: column 'maker' has an object"),
            ([0] * 10_001, 413, "at most 10,000"),
            (b" " * 100_001, 413, "the body exceeds"),
            (chunks(), 413, "the body exceeds"),
        ]:
            actual, answer = await post(client, body)
            assert (actual, text in answer["error"]) == (status, True), answer
            assert "on_error" not in answer["error"]
        assert (await post(client, ROW, headers={"Host": "evil.example"}))[0] == 403
        assert (await post(client, b"x", headers={"Content-Encoding": "gzip"}))[0] == 415
        assert (await client.get("/predict")).status == 405
        assert (await post(client, ROW))[0] == 200


async def test_a_stalled_body_times_out(
    pumps: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "READ_TIMEOUT", 0.01)
    head = b"POST /predict HTTP/1.1\r\nHost: localhost\r\nContent-Length: 999\r\n\r\n"
    async with serving(pumps) as client:
        async with client.get("/livez") as response:
            address = response.url.host, response.url.port
        reader, writer = await asyncio.open_connection(*address)
        writer.write(head + b" " * 190)
        assert b" 408 " in await reader.readline()
        monkeypatch.setattr(service, "READ_TIMEOUT", 60)
        assert (await post(client, ROW))[0] == 200
        writer.close()
        with pytest.raises(AddressInUse, match=r"127\.0\.0\.1:\d+: .*--listen"):
            async with service.PredictionService(Predictor(pumps)).listening(*address):
                pass


async def test_model_of_arrays_takes_nested_arrays(tmp_path: Path) -> None:
    config = ModelConfig.model_validate({"layers": [{}], "loss": "mean_squared_error"})
    model = Model(config, (2, 2), 2)
    schema = Schema("regression", (2, 2), 2)
    write_model(tmp_path / "model.safetensors", model.initial_weights(0), model, schema, "{}")
    trained = paramserver.load(tmp_path)
    x = [[[1, 2], [3, 4.5]]]
    async with serving(trained) as client:
        good, *bad = await asyncio.gather(
            *(
                post(client, rows)
                for rows in (x, [[1, 2, 3]], [[1, 2, 3, None]], {"a": 1}, [["a"] * 4])
            )
        )
    assert good == (200, [{"y": trained.predict(x)[0].tolist()}])
    assert [status for status, _ in bad] == [422] * 4


async def test_unusual_values_are_counted_in_the_metrics(
    pumps: TrainedModel, capsys: pytest.CaptureFixture[str]
) -> None:
    plain = ROW | {"maker": "New"}
    parsed = ROW | {"maker": "Newer", "hours": "NA"}
    async with serving(pumps) as client:
        for body in (plain, [parsed, ROW], ROW | {"maker": None}, plain | {"hours": 1e300}):
            await post(client, body)
        metrics = await (await client.get("/metrics")).text()
    name = "paramserver_predict_unusual_values_total"
    assert {line.removeprefix(name) for line in metrics.splitlines() if line.startswith(name)} == {
        '{column="maker",reason="unseen"} 2.0',
        '{column="hours",reason="imputed"} 1.0',
        '{column="maker",reason="missing"} 1.0',
    }
    assert capsys.readouterr().err.count("categories not seen in training in 'maker'") == 1
