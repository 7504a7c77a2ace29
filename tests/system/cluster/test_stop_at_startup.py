"""A stop keeps the steps that workers have taken before the driver's first contact with the run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.checkpoint import Checkpointer
from paramserver.checkpoint.runs.saved import load_latest
from paramserver.errors import NotReady, TryAgain
from paramserver.rpc.requests import HandlerResult, Request, Response
from paramserver.scheduler.messages import Ack, Directive, StopRun
from paramserver.scheduler.serving.service import SchedulerService
from paramserver.training.driver.driver import Driver
from tests.harness.cluster import SECRET, cluster

RECIPE = {"model": {"layers": [{}]}, "train": {"batch_size": 32}, "data": {"validation": 0}}
X = np.random.default_rng(0).normal(size=(100, 4)).astype(np.float32)
DATA = X, (X[:, 0] > 0).astype(int)


@pytest.fixture
async def options(tmp_path: Path) -> AsyncIterator[dict[str, Any]]:
    """The arguments for an endless run on a running cluster."""
    (secret := tmp_path / "secret").write_bytes(SECRET)
    secret.chmod(0o600)
    async with cluster(both=1, timeout=30) as running:
        yield {
            "join": running.host.address,
            "secret_file": secret,
            "output": tmp_path / "run",
            "epochs": 1_000_000,
            "progress": False,
        }


def stop_before_first_directive(
    runner: paramserver.Runner, monkeypatch: pytest.MonkeyPatch, *, recovers: bool = True
) -> None:
    """Drop all directives, and stop the run once it trains. If it ``recovers``, later ones arrive."""
    fetch = Driver._next_directive

    async def drop(driver: Driver, address: str, revision: int) -> Directive | None:
        directive = await fetch(driver, address, revision)
        if driver.stopping and recovers:
            return directive
        if directive is not None and directive.state["steps"]:
            runner.shutdown()
        raise NotReady("the reply was lost")

    monkeypatch.setattr(Driver, "_next_directive", drop)


@pytest.mark.parametrize("misdirected", [0, 1])
async def test_steps_before_the_first_directive_are_saved(
    misdirected: int, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    control = SchedulerService._control
    replies = [Response(Ack())] * misdirected

    def reply_as_earlier_attempt(service: SchedulerService, request: Request[Any]) -> HandlerResult:
        if isinstance(request.message, StopRun) and replies:
            return replies.pop()
        return control(service, request)

    monkeypatch.setattr(SchedulerService, "_control", reply_as_earlier_attempt)
    runner = paramserver.Runner(RECIPE, DATA, **options)
    stop_before_first_directive(runner, monkeypatch)
    result = await asyncio.to_thread(runner.train)
    assert (result.status, result.error, replies) == ("stopped", None, [])
    assert load_latest(options["output"]).run["steps"] == result.steps > 0


async def test_stop_does_not_wait_long_for_a_scheduler_that_has_never_replied(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    runner = paramserver.Runner(RECIPE | {"cluster": {"timeout": 2.0}}, DATA, **options)
    stop_before_first_directive(runner, monkeypatch, recovers=False)
    with pytest.raises(TryAgain, match="could not stop gracefully"):
        await asyncio.to_thread(runner.train)


async def test_stop_does_not_wait_for_the_initial_weights_to_load(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def load_forever(*_: object) -> None:
        runner.shutdown()
        await asyncio.Event().wait()

    short = options | {"epochs": 1, "output": tmp_path / "first"}
    first = await asyncio.to_thread(paramserver.train, RECIPE, data=DATA, **short)
    monkeypatch.setattr(Checkpointer, "warm_start", load_forever)
    model = {"layers": [{}], "weights": first.model_file}
    runner = paramserver.Runner(RECIPE | {"model": model}, DATA, **options)
    result = await asyncio.to_thread(runner.train)
    assert (result.status, result.error) == ("stopped", "stopped before the run started")
