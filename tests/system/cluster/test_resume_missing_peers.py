"""Resuming on a cluster with too few peers names what is missing and changes no files."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from nodes.builtin.driver.resume import recipe_of as resumed_recipe
from nodes.builtin.driver.session import TrainingSession
from nodes.run.driver.session import record_outcome
from paramserver.base.wording import redirect_echo
from paramserver.checkpoint.runs.saved import load_latest
from paramserver.errors import NotReady
from paramserver.monitor.events.progress import ProgressDisplay
from paramserver.training.result import Result
from tests.harness.cluster import SECRET, cluster, recipe_of, train


def content(directory: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and path.name not in (".lock", "events.jsonl")
    }


async def resume(directory: Path, address: str, *sets: str) -> Result:
    """Resume a run on the cluster at ``address``, as the CLI does."""
    checkpoint = load_latest(directory)
    recipe = resumed_recipe(checkpoint, sets, {})
    result = Result(run=checkpoint.spec.name, recipe=recipe.name)
    session = TrainingSession(result, join=address, checkpoint=checkpoint)
    with record_outcome(result), session:
        session.prepare(recipe)
        await session.run(ProgressDisplay())
    return result


async def test_resume_reports_missing_peers_and_leaves_the_run_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodes.run.driver.joined.NOTICE_INTERVAL", 0.1)
    directory = tmp_path / "my runs"
    secret = tmp_path / "secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    directory.mkdir()
    await train(recipe_of(data__validation=0.2), directory, both=1)
    (directory / "result.json").write_text('{"status": "done"}')
    (directory / "best.safetensors").write_bytes(b"of a later epoch than the checkpoint")
    before = content(directory)
    said = list[str]()
    sets = [f"cluster.secret_file={secret}", "train.epochs=3"]
    async with cluster(workers=1) as running:
        address = running.host.address
        with redirect_echo(said.append), pytest.raises(NotReady) as caught:
            await resume(directory, address, *sets, "cluster.recovery_timeout=2")
    options = ["--join", address, "--secret-file", str(secret)]
    first, second, *_ = (line for line in said if "waiting" in line)
    assert first == "waiting for peers to join cluster local"
    for text in (str(caught.value), second):
        assert f"cluster local at {address} lacks a shard" in text
        assert f"`{shlex.join(['paramserver', 'start', *options])}`" in text
        assert (
            f"on this machine with `paramserver train --resume '{directory}' --set train.epochs=3`"
            in text
        )
    assert content(directory) == before
    async with cluster(both=1) as running:
        result = await resume(directory, running.host.address, *sets)
    assert (result.status, result.epochs, result.resume) == ("done", 3, None)
    assert json.loads((directory / "result.json").read_text())["epochs"] == 3
