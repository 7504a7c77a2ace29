"""A resume on a cluster that lacks peers: it says which, and leaves the run as it was."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from nodes.driver.resume import recipe_of as resumed_recipe
from nodes.driver.session import TrainingSession, record_outcome
from paramserver.base.wording import redirect_echo
from paramserver.checkpoint.files import load_latest
from paramserver.errors import NotReady
from paramserver.training.events.progress import Progress
from paramserver.training.result import Result
from tests.harness.cluster import SECRET, cluster, recipe_of, train


def content(folder: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(folder)): path.read_bytes()
        for path in folder.rglob("*")
        if path.is_file() and path.name not in (".lock", "events.jsonl")
    }


async def resume(folder: Path, address: str, *sets: str) -> Result:
    """Resume a run as the command does, on the cluster at ``address``."""
    checkpoint = load_latest(folder, print)
    recipe = resumed_recipe(checkpoint, sets, {})
    result = Result(run=checkpoint.spec.name, recipe=recipe.name)
    session = TrainingSession(result, join=address, checkpoint=checkpoint)
    with record_outcome(result), session:
        session.prepare(recipe)
        await session.run(Progress())
    return result


async def test_a_resume_that_cannot_begin_names_what_lacks_and_changes_nothing(
    tmp_path: Path,
) -> None:
    folder, secret = tmp_path / "my runs", tmp_path / "secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    folder.mkdir()
    await train(recipe_of(data__validation=0.2), folder, both=1)
    (folder / "result.json").write_text('{"status": "done"}')
    (folder / "best.safetensors").write_bytes(b"of a later epoch than the checkpoint")
    before, said = content(folder), list[str]()
    sets = [f"cluster.secret_file={secret}", "train.epochs=3"]
    async with cluster(workers=1) as running:
        address = running.host.address
        with redirect_echo(said.append), pytest.raises(NotReady) as caught:
            await resume(folder, address, *sets, "cluster.recovery_timeout=0.6")
    options = ["--join", address, "--set", f"cluster.secret_file={secret}"]
    for text in (str(caught.value), next(line for line in said if "waiting" in line)):
        assert f"cluster local at {address} lacks a shard" in text
        assert f"`{shlex.join(['paramserver', 'serve', *options])}`" in text
        assert (
            f"on this machine with `paramserver train --resume '{folder}' --set train.epochs=3`"
            in text
        )
    assert content(folder) == before
    async with cluster(both=1) as running:
        result = await resume(folder, running.host.address, *sets)
    assert (result.status, result.epochs, result.resume) == ("done", 3, None)
    assert json.loads((folder / "result.json").read_text())["epochs"] == 3
