"""`paramserver.Runner`: its stages, minibatches, callbacks, and running clusters."""

from __future__ import annotations

import asyncio
import json
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.errors import UserError
from paramserver.training.driver.directory import is_locked
from tests.harness.cluster import SECRET, cluster, final_weights, until

RECIPE = {"model": {"layers": [{}]}, "train": {"batch_size": 32}}
X = np.random.default_rng(0).normal(size=(100, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
ENDLESS = 100_000


def saved_result(directory: Path) -> Any:
    return json.loads((directory / "result.json").read_text())


@pytest.fixture
def common(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The arguments of every run on a test cluster."""
    monkeypatch.chdir(tmp_path)
    (secret := tmp_path / "secret").write_bytes(SECRET)
    secret.chmod(0o600)
    return {"secret_file": secret, "progress": False}


async def test_minibatches_train_the_same_model_as_arrays(common: dict[str, Any]) -> None:
    batches = ((X[start : start + 7], Y[start : start + 7]) for start in range(0, 100, 7))
    async with cluster(both=1, timeout=30) as running:
        common |= {"join": running.host.address, "epochs": 2}
        runner = paramserver.Runner(RECIPE, batches, output="batches", **common)
        assert not is_locked(Path("batches"))
        await asyncio.to_thread(runner.setup)
        assert is_locked(Path("batches"))
        assert (next(batches, None), runner.result.steps) == (None, 0)
        result = await asyncio.to_thread(runner.train)
        runner.shutdown()
        await asyncio.to_thread(paramserver.train, RECIPE, data=(X, Y), output="arrays", **common)
    assert (result.status, result.epochs, result.model.predict(X).shape) == ("done", 2, (100, 2))
    assert final_weights(Path("batches")).tobytes() == final_weights(Path("arrays")).tobytes()
    assert not is_locked(Path("batches"))
    with pytest.raises(UserError, match="trains only once"):
        runner.train()


async def test_blocked_callback_does_not_hold_up_the_run(common: dict[str, Any]) -> None:
    events = list[Any]()
    log = Path("run/events.jsonl")
    ended = threading.Event()

    def callback(event: Any) -> None:
        assert ended.wait(100)
        events.append(event)

    async with cluster(both=1, timeout=30) as running:
        common |= {"join": running.host.address, "callbacks": [callback], "output": "run"}
        runner = paramserver.Runner(RECIPE, (X, Y), epochs=3, **common)
        training = asyncio.ensure_future(asyncio.to_thread(runner.train))
        try:
            await until(
                lambda: training.done() or (log.exists() and '"end"' in log.read_text()), 90
            )
        finally:
            ended.set()
        result = await training
    losses = [event["metrics"]["loss"] for event in events if event["kind"] == "epoch"]
    assert (result.status, len(losses), losses) == ("done", 3, result.history["loss"])
    assert events[-1]["kind"] == "end"


@pytest.mark.parametrize("how", ["return", "raise", "shutdown"])
async def test_callback_stops_the_run_and_keeps_its_model(how: str, common: dict[str, Any]) -> None:
    def callback(event: Any) -> bool:
        if event["kind"] != "epoch":
            return False
        if how == "raise":
            raise ZeroDivisionError
        if how == "shutdown":
            runner.shutdown()
        return how == "return"

    async with cluster(both=1, timeout=30) as running:
        common |= {"join": running.host.address, "callbacks": [callback], "output": "run"}
        runner = paramserver.Runner(RECIPE, (X, Y), epochs=ENDLESS, **common)
        (outcome,) = await asyncio.gather(asyncio.to_thread(runner.train), return_exceptions=True)
    assert isinstance(outcome, ZeroDivisionError) if how == "raise" else outcome is runner.result
    saved = saved_result(Path("run"))
    assert saved["status"] == "stopped"
    assert saved["checkpoint"] is not None
    assert len(final_weights(Path("run"))) > 0


async def test_configuration_is_retrieved_from_zookeeper(
    zookeeper: str, common: dict[str, Any]
) -> None:
    address = f"{zookeeper}/runner"
    found = list[Any]()

    def callback(event: Any) -> bool:
        if not found:
            found.append(paramserver.get_run_config(zookeeper=address))
            with pytest.raises(UserError, match=f"no run 'other'; available: {found[0]['name']}"):
                paramserver.get_run_config("other", zookeeper=address)
        return True

    async with cluster(both=1, timeout=30, zookeeper=address):
        common |= {"zookeeper": address, "callbacks": [callback], "epochs": ENDLESS}
        result = await asyncio.to_thread(paramserver.train, RECIPE, data=(X, Y), **common)
    assert (found[0]["name"], found[0]["recipe"]) == (result.run, result.settings)


@pytest.mark.usefixtures("no_orphans")
def test_shutdown_without_training_releases_the_peers_and_the_directory(tmp_path: Path) -> None:
    with paramserver.Runner("iris", output=tmp_path, device="numpy", peers=1) as runner:
        assert is_locked(tmp_path)
    assert not is_locked(tmp_path)
    assert saved_result(tmp_path)["status"] == "stopped"
    with pytest.raises(UserError, match="trains only once"):
        runner.train()
