"""A table of several blocks gives the same model wherever its file, and its workers, are."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

from tests.harness.machines import NEAR_ADDRESS, two_machines
from tests.harness.minio import BUCKET, Minio
from tests.harness.process import THROTTLED_ENV, Running, run, signal_all, wait_for_exit

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(400)]

ROWS = 40_000
FEATURES = 20
EPOCHS = 3
RECIPE = f"""
model.layers = [{{ units = 16, activation = "relu" }}, {{}}]
data = {{ label = "kind", validation = 0.1 }}
device.select = "numpy"
[train]
epochs = {EPOCHS}
batch_size = 96
microbatches = 6
optimizer = "adam"
learning_rate = 0.003
"""


@dataclass(frozen=True)
class Reference:
    """A recipe, a CSV file sorted by class, and the model that one local worker makes of them."""

    recipe: str
    table: bytes
    model: bytes


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Reference:
    directory = tmp_path_factory.mktemp("reference")
    x = np.random.default_rng(0).integers(1000, size=(ROWS, FEATURES))
    x = x[np.argsort(x[:, 0])]
    header = ",".join([*(f"x{i}" for i in range(FEATURES)), "kind"])
    rows = np.column_stack([x, x[:, 0] // 334])
    np.savetxt(directory / "rows.csv", rows, "%d", ",", header=header, comments="")
    (directory / "rows.toml").write_text(RECIPE)
    arguments = ("rows.toml", "--data", "rows.csv", "--peers", "1", "--output", "run", "--json")
    done = run("paramserver", "train", *arguments, cwd=directory, seconds=200)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["accuracy"] > 0.8
    table = directory / "rows.csv"
    model = directory / "run/model.safetensors"
    return Reference(str(directory / "rows.toml"), table.read_bytes(), model.read_bytes())


def blocks_in(cache: Path) -> set[str]:
    return {path.name for path in cache.glob("datasets/*/*.safetensors")}


@pytest.mark.long  # system/cluster/test_data_delivery.py and test_two_machines.py cover this
def test_worker_on_another_machine_trains_its_share(reference: Reference, tmp_path: Path) -> None:
    """Neither the driver nor that worker accepts connections, so the shard relays the blocks."""
    private = tmp_path / "private"
    secret = tmp_path / "secret"
    private.mkdir()
    (private / "rows.csv").write_bytes(reference.table)
    secret.write_text(os.urandom(32).hex())
    secret.chmod(0o600)
    address = f"{NEAR_ADDRESS}:7000"
    with two_machines(hidden=private) as (near, far), ExitStack() as stack:

        def start(prefix: list[str], cache: Path, *arguments: str) -> Running:
            arguments += ("--secret-file", str(secret), "--set", "device.select=numpy")
            env = {**THROTTLED_ENV, "PARAMSERVER_CACHE_DIR": str(cache)}
            return stack.enter_context(
                Running("paramserver", *arguments, cwd=tmp_path, prefix=prefix, **env)
            )

        assert subprocess.run([*far, "test", "-e", private / "rows.csv"], check=False).returncode
        shard = start(near, private, "start", "--embedded", "--listen", address)
        shard.wait_until(lambda: "others join" in shard.stderr)
        start(near, private, "worker", "--join", address, "--name", "near")
        remote = start(
            far, tmp_path / "far", "worker", "--join", address, "--name", "far", "--verbose"
        )
        driver = start(
            *(near, private, "train", reference.recipe, "--data", "private/rows.csv", "--json"),
            *("--join", address, "--output", "run", "--set", "cluster.min_workers=2"),
        )
        code, result = driver.finish(300)
        assert code == 0, driver.stderr
        assert "fetching data through the scheduler's peer" in remote.stderr
        assert "fetched blob" in remote.stderr
    workers = result["time_breakdown"]["workers"]
    assert workers["far"]["compute"] > workers["near"]["compute"] / 4
    assert len(blocks_in(tmp_path / "far") & blocks_in(private)) >= 3
    assert (tmp_path / "run/model.safetensors").read_bytes() == reference.model


def test_run_from_s3_survives_kills_and_the_loss_of_its_cache(
    reference: Reference, minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = minio.put("kills/rows.csv", reference.table)
    cache = tmp_path / "cache"
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(cache))
    resume = ("train", "--json", "--resume", "run")

    def kill_after_a_checkpoint(*arguments: str) -> None:
        def checkpoints() -> set[Path]:
            return {*tmp_path.glob("run/checkpoints/log/*.ack")}

        before = checkpoints()
        often = ("--set", "checkpoint.every=1")
        with Running("paramserver", *arguments, *often, cwd=tmp_path, **THROTTLED_ENV) as running:
            running.wait_until(lambda: bool(checkpoints() - before), 200)
            pids = [running.process.pid, *running.children().values()]
            signal_all(pids, signal.SIGKILL)
            assert wait_for_exit(pids, 10.0) == []
        assert not (tmp_path / "run/model.safetensors").exists()

    kill_after_a_checkpoint("train", reference.recipe, "--data", url, "--output=run", "--peers=3")
    shutil.rmtree(cache)
    kill_after_a_checkpoint(*resume, "--peers=2")
    minio.put("kills/rows.csv", reference.table.removesuffix(b"2\n") + b"1\n")
    refused = run("paramserver", *resume, "--peers=1", cwd=tmp_path, seconds=200)
    assert refused.returncode == 2
    assert f"{url} has changed" in refused.stderr
    minio.put("kills/rows.csv", reference.table)
    done = run("paramserver", *resume, "--peers=3", cwd=tmp_path, seconds=200)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "run/model.safetensors").read_bytes() == reference.model
    written = b"".join(path.read_bytes() for path in tmp_path.glob("run/**/*.*") if path.is_file())
    assert url.encode() in written
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        assert minio.environment[name].encode() not in written + done.stderr.encode()


def test_worker_fetches_from_a_shared_cache_in_s3(
    reference: Reference, minio: Minio, tmp_path: Path
) -> None:
    (tmp_path / "rows.csv").write_bytes(reference.table)
    serve = ("start", "--embedded", "--listen", "127.0.0.1:0", "--set", "device.select=numpy")
    with Running("paramserver", *serve, cwd=tmp_path) as shard:
        shard.wait_until(lambda: "others join" in shard.stderr)
        join = ("--join", shard.stderr.partition("--join ")[2].partition(";")[0])
        worker = ("worker", *join, "--device", "numpy", "--verbose")
        cache = str(tmp_path / "own")
        with Running("paramserver", *worker, cwd=tmp_path, PARAMSERVER_CACHE_DIR=cache) as remote:
            arguments = (reference.recipe, "--data", "rows.csv", *join, "--output", "run")
            shared = ("--set", f"cluster.shared_cache=s3://{BUCKET}/shared")
            done = run("paramserver", "train", *arguments, *shared, cwd=tmp_path, seconds=200)
    assert done.returncode == 0, done.stderr
    assert "fetched blob" not in remote.stderr
    published = {Path(item["path"]).name for item in minio.store.list("shared").collect()}
    assert {f"{name}.safetensors" for name in published} > blocks_in(tmp_path / "own") != set()
    assert (tmp_path / "run/model.safetensors").read_bytes() == reference.model
