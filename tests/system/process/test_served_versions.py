"""A service and the commands read the versions of real runs, which each test reveals one by one."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np
import pytest

import paramserver
from nodes.builtin.inference.evaluation import open_device
from nodes.builtin.inference.serving import follower
from nodes.builtin.inference.serving.batching import Batcher
from nodes.builtin.inference.serving.live_model import LiveRows
from nodes.builtin.inference.serving.service import PredictionService
from nodes.errors import ModelError
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import open_log
from paramserver.checkpoint.runs.versions import VersionReader
from tests.harness.command import error_line, run_in_process
from tests.harness.follow_files import stop_at
from tests.harness.process import Running
from tests.system.process.test_serve_follow import RECIPE, ROWS, TRAIN, add_file
from tests.unit.nodes.builtin.inference.serving.test_service import post, probabilities

DENSE_RECIPE = 'data = { label = "clicked", sparse = false }\ndevice.select = "numpy"'


def train(home: Path, recipe: str, files: int) -> Path:
    (home / "events").mkdir()
    (home / "live.toml").write_text(recipe)
    for number in range(1, files + 1):
        add_file(home, number, np.random.default_rng(number))
    with Running("paramserver", *TRAIN.split(), cwd=home) as trainer:
        stop_at(trainer, home / "live", files)
    return home / "live"


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A stopped run with five versions."""
    return train(tmp_path_factory.mktemp("sparse"), RECIPE, 5)


def reveal(run: Path, output: Path, newest: int) -> None:
    """Replace ``output`` with a copy of ``run`` without the versions after ``newest``."""
    later = [one.position for one in VersionReader(run).list() if one.version.number > newest]
    shutil.rmtree(output, ignore_errors=True)
    shutil.copytree(run, output, ignore=shutil.ignore_patterns(*(f"{at}*" for at in later)))


def damage(output: Path, number: int, part: str) -> None:
    checkpoint = VersionReader(output).open(number)
    file = max(checkpoint.directory.glob("0*-0000.safetensors"))
    if part == "rows":
        file = sorted(checkpoint.directory.glob("0*.safetensors"))[-2]  # the last has counters
    elif part == "manifest":
        file = output / f"checkpoints/log/{checkpoint.position}.json"
    elif part == "given up":
        checkpoint.log.give_up(checkpoint.position)
    content = file.read_bytes()
    file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


@dataclass
class Service:
    service: PredictionService
    follower: follower.Follower
    client: aiohttp.ClientSession

    def metric(self, name: str, **labels: str) -> float | None:
        return self.service.registry.get_sample_value(f"paramserver_predict_{name}", labels)

    async def answers(self, run: Path, version: int) -> None:
        status, answer = await post(self.client, ROWS)
        assert (status, {one["version"] for one in answer}) == (200, {version})
        expected = paramserver.load(run, version=version).predict(ROWS)
        np.testing.assert_allclose(probabilities(answer), expected, atol=1e-6)

    async def polls_to(self, run: Path, version: int, *, is_stale: bool = False) -> None:
        await self.follower.poll()
        await self.answers(run, version)
        assert (self.metric("version"), self.metric("version_stale")) == (version, is_stale)


@contextlib.asynccontextmanager
async def following(output: Path, device: str = "numpy") -> AsyncIterator[Service]:
    service = PredictionService(None)
    with open_device(device) as (engine, _):
        async with (
            service.listening("127.0.0.1", 0) as address,
            aiohttp.ClientSession(f"http://{address}") as client,
        ):
            yield Service(service, follower.Follower(output, service, engine), client)


@pytest.mark.parametrize("device", ["numpy", "cpu"])
async def test_a_service_waits_for_a_run_and_follows_its_increments_and_a_rollback(
    run: Path, tmp_path: Path, device: str
) -> None:
    async with following(output := tmp_path / "live", device) as live:
        await live.follower.poll()
        probes = [(await live.client.get(path)).status for path in ("/livez", "/readyz", "/model")]
        assert (probes, (await post(live.client, ROWS))[0]) == ([200, 503, 503], 503)
        predictors = set()
        for version in (1, 2, 5):
            reveal(run, output, version)
            await live.polls_to(run, version)
            predictors.add(live.service.batcher.predictor)
        assert live.metric("version_loads_total", kind="increment") == 2
        assert (await live.client.get("/readyz")).status == 200
        assert (live.metric("version_age_seconds") or 0) > 0
        RunLog(open_log(output)).recommit(VersionReader(output).open(2))
        await live.polls_to(output, 6)
        assert predictors == {live.service.batcher.predictor}, "the forward pass was rebuilt"


async def test_a_service_leaves_an_undone_version_even_if_the_rollback_is_damaged(
    run: Path, tmp_path: Path
) -> None:
    reveal(run, output := tmp_path / "live", 5)
    async with following(output) as live:
        await live.follower.poll()
        RunLog(open_log(output)).recommit(VersionReader(output).open(3))
        damage(output, 6, "weights")
        await live.polls_to(run, 3, is_stale=True)


async def test_a_version_that_is_ready_in_mid_request_waits_for_its_end(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_computing = threading.Event()
    is_ready = threading.Event()
    lookup = LiveRows.lookup
    between_batches = Batcher.between_batches

    def slow_lookup(*arguments: Any) -> Any:
        is_computing.set()
        assert is_ready.wait(30)
        return lookup(*arguments)

    async def announce(*arguments: Any) -> Any:
        asyncio.get_running_loop().call_soon(is_ready.set)
        return await between_batches(*arguments)

    reveal(run, output := tmp_path / "live", 2)
    async with following(output) as live:
        await live.follower.poll()
        reveal(run, output, 3)
        monkeypatch.setattr(LiveRows, "lookup", slow_lookup)
        monkeypatch.setattr(Batcher, "between_batches", announce)
        request = asyncio.create_task(live.answers(run, 2))
        assert await asyncio.to_thread(is_computing.wait, 30)
        await live.polls_to(run, 3)
        await request


@pytest.mark.parametrize("part", ["manifest", "weights", "rows", "given up"])
async def test_a_damaged_version_is_skipped_and_reported_until_it_is_repaired(
    run: Path,
    tmp_path: Path,
    part: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(follower, "RETRY_DAMAGED", 0)
    reveal(run, output := tmp_path / "live", 2)
    async with following(output) as live:
        await live.follower.poll()
        reveal(run, output, 4)
        damage(output, 4, part)
        for _ in range(2):
            await live.polls_to(run, 3, is_stale=True)
        assert live.metric("damaged_versions_total") == 1
        assert capsys.readouterr().err.count("skipping") == 1
        assert paramserver.load(output).version == 3
        assert "skipping" in caplog.text
        with pytest.raises(ModelError, match="is damaged"):
            paramserver.load(output, version=4)
        reveal(run, output, 4)
        await live.polls_to(run, 4)


async def test_a_service_outlives_its_output_and_takes_up_another_run(
    run: Path, tmp_path: Path
) -> None:
    dense = train(tmp_path, DENSE_RECIPE, 2)
    reveal(run, output := tmp_path / "output", 2)
    async with following(output) as live:
        await live.polls_to(run, 2)
        reveal(dense, output, 2)  # the same numbers at the same positions
        await live.polls_to(dense, 2)
        reveal(dense, output, 1)  # as in the middle of `rm -r`
        await live.polls_to(dense, 2, is_stale=True)
        shutil.rmtree(log := output / "checkpoints/log")
        log.touch()  # cannot be listed
        await live.polls_to(dense, 2, is_stale=True)
        shutil.rmtree(output)
        await live.polls_to(dense, 2, is_stale=True)
        reveal(run, output, 1)
        await live.polls_to(run, 1)


def test_commands_take_a_version_and_prefer_the_newest_to_a_model_file(
    run: Path, tmp_path: Path
) -> None:
    def command(line: str) -> Any:
        return run_in_process("paramserver", *line.split(), cwd=tmp_path)

    def evaluate(model: str) -> Any:
        data = run.parent / "events/001.csv"
        metrics = json.loads(command(f"evaluate {model} {data} --json --device numpy").stdout)
        return metrics.get("version"), metrics["loss"]

    reveal(run, tmp_path / "live", 5)
    final = evaluate("live/model.safetensors")[1]
    exported = json.loads(command("runs export live --version 2 --json").stdout)
    assert (exported["version"], exported["model_file"]) == (2, "live/version-2.safetensors")
    (tmp_path / exported["model_file"]).replace(tmp_path / "live/model.safetensors")
    assert evaluate("live --version 2") == (2, evaluate("live/model.safetensors")[1]) != (2, final)
    assert evaluate("live") == (5, final)
    for line, text in [
        ("predict live rows.csv --version 9", "no version 9"),
        ("predict live/model.safetensors rows.csv --version 2", "no version 2"),
        ("serve live --follow --version 2", "leave out --version"),
        ("serve live/model.safetensors --follow", "without --follow"),
    ]:
        assert text in error_line(command(line), 2)
