"""``--output`` and ``--resume`` with a real S3 server, through kills and outages."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import numpy as np
import pytest

import paramserver
from nodes.builtin.models.file import MODEL_FILE
from paramserver.checkpoint.runs.saved import load_latest, open_log
from paramserver.checkpoint.storage.urls import ObjectUrl
from paramserver.errors import BadCheckpoint
from tests.harness.faults.proxy import Proxy
from tests.harness.minio import BUCKET, Minio
from tests.harness.numpy_scripts import regression
from tests.harness.process import THROTTLED_ENV, Hold, Running, environment, wait_for_exit

pytestmark = pytest.mark.timeout(600)

PATIENCE = 240.0
DIGITS = ("train", "digits", "--json", "--peers", "1", "--set", "train.microbatches=2")
ENDLESS = ("--epochs", "100000", "--set", "checkpoint.every=0.2", "--set", "checkpoint.keep=2")


class StallingProxy(Proxy):
    """Never delivers a request that matches ``pattern``, after the first ``allowed`` ones.

    If it ``hangs``, it keeps the connection of that request open.
    """

    pattern = b"(?!)"
    allowed = 0
    stalled = False
    hangs = True

    async def _forward(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while chunk := await source.read(65536):
            if re.search(self.pattern, chunk):
                self.allowed -= 1
                if self.allowed < 0:
                    self.stalled = True
                    if not self.hangs:
                        raise ConnectionResetError
                    await asyncio.Event().wait()
            sink.write(chunk)
            await sink.drain()


@pytest.fixture
async def proxy(minio: Minio) -> AsyncIterator[tuple[StallingProxy, dict[str, str]]]:
    """A proxy of the server, and the environment of a slow run that uses it."""
    proxy = StallingProxy(minio.environment["AWS_ENDPOINT_URL"].removeprefix("http://"))
    try:
        yield proxy, {**THROTTLED_ENV, "AWS_ENDPOINT_URL": f"http://{await proxy.start()}"}
    finally:
        await proxy.close()


def command(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a successful command as if on a new machine: in an empty directory, with its own cache."""
    directory.mkdir()
    done = subprocess.run(
        [sys.executable, "-m", "paramserver", *arguments],
        cwd=directory,
        env=environment(
            PARAMSERVER_DEVICE__SELECT="numpy", PARAMSERVER_CACHE_DIR=str(directory / "cache")
        ),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


def get(minio: Minio, key: str) -> bytes:
    return bytes(minio.store.get(key).bytes())


def committed(prefix: str) -> tuple[str, ...]:
    """Return the folders of a run's checkpoints, the newest first."""
    log = open_log(ObjectUrl(f"s3://{BUCKET}/{prefix}"))
    found = []
    for position in log.listing().checkpoints:
        with contextlib.suppress(BadCheckpoint):  # the run has just deleted it
            found.append(log.read(position).folder)
    return tuple(found)


def folders(minio: Minio, prefix: str) -> set[str]:
    listed = minio.store.list(f"{prefix}/checkpoints").collect()
    return {item["path"].split("/")[2] for item in listed} - {"log"}


def check_resume_is_bit_identical(minio: Minio, prefix: str, tmp_path: Path) -> None:
    url = f"s3://{BUCKET}/{prefix}"
    newest = committed(prefix)[0]
    epochs = ("--epochs", str(load_latest(ObjectUrl(url)).run["epochs_done"] + 2))
    patient = ("--set", f"checkpoint.upload_timeout={PATIENCE}")
    done = command(tmp_path / "other", "train", "--json", "--resume", url, *epochs, *patient)
    assert f"{url}/checkpoints/{newest}" in done.stderr
    command(tmp_path / "alone", *DIGITS, *epochs, "--output", "run")
    expected = (tmp_path / "alone" / "run" / MODEL_FILE).read_bytes()
    assert get(minio, f"{prefix}/{MODEL_FILE}") == expected
    result = json.loads(done.stdout)
    stored = json.loads(get(minio, f"{prefix}/result.json"))
    assert stored | {"total_seconds": 0} == result | {"total_seconds": 0}
    assert (result["output"], result["model_file"]) == (url, f"{url}/{MODEL_FILE}")
    assert result["checkpoint"] == f"{url}/checkpoints/{committed(prefix)[0]}"
    assert folders(minio, prefix) == set(committed(prefix))
    assert not any((tmp_path / "other" / "runs").iterdir())


def test_one_command_line_starts_resumes_and_finishes(minio: Minio, tmp_path: Path) -> None:
    url = f"s3://{BUCKET}/auto"
    hold = Hold(tmp_path, gradients=60)
    job = (*DIGITS, "--epochs=6", "--output", url, "--resume", "auto")
    with Running("paramserver", *job, cwd=tmp_path, **THROTTLED_ENV, **hold.env) as running:
        running.wait_until(lambda: "  step " in running.stderr, PATIENCE)
        running.signal(signal.SIGTERM)
        running.wait_until(lambda: "stopping gracefully" in running.stderr, PATIENCE)
        hold.release()
        assert running.finish(PATIENCE)[1]["status"] == "stopped"
    assert "starting a new run" in running.stderr
    resumed = command(tmp_path / "second", *job)
    again = command(tmp_path / "third", *job)
    assert "resuming from" in resumed.stderr
    assert "has already finished" in again.stderr
    first, second = (json.loads(done.stdout) | {"total_seconds": 0} for done in (resumed, again))
    assert first == second
    command(tmp_path / "alone", *DIGITS, "--epochs=6", "--output", "run")
    assert get(minio, f"auto/{MODEL_FILE}") == (tmp_path / "alone/run" / MODEL_FILE).read_bytes()


async def test_resume_after_a_kill_during_an_upload(
    minio: Minio, proxy: tuple[StallingProxy, dict[str, str]], tmp_path: Path
) -> None:
    link, env = proxy
    link.pattern = rb"PUT \S+/model\.json"
    link.allowed = 1
    output = ("--output", f"s3://{BUCKET}/killed")
    with Running("paramserver", *DIGITS, *ENDLESS, *output, cwd=tmp_path, **env) as running:

        def is_half_uploaded() -> bool:
            return link.stalled and len(folders(minio, "killed")) == 2

        await asyncio.to_thread(running.wait_until, is_half_uploaded, PATIENCE)
        peers = list(running.children().values())
        running.signal(signal.SIGKILL)
    assert wait_for_exit(peers, PATIENCE) == []
    (incomplete,) = folders(minio, "killed") - set(committed("killed"))
    check_resume_is_bit_identical(minio, "killed", tmp_path)
    assert incomplete not in folders(minio, "killed")


async def test_training_continues_through_an_outage(
    minio: Minio, proxy: tuple[StallingProxy, dict[str, str]], tmp_path: Path
) -> None:
    link, env = proxy
    url = f"s3://{BUCKET}/outage"

    def trains_after_a_skipped_checkpoint() -> bool:
        return "epoch " in running.stderr.partition("checkpoint skipped")[2]

    with Running("paramserver", *DIGITS, *ENDLESS, "--output", url, cwd=tmp_path, **env) as running:
        await asyncio.to_thread(running.wait_until, lambda: bool(committed("outage")), PATIENCE)
        link.cut(refuse=True)
        await asyncio.to_thread(running.wait_until, trains_after_a_skipped_checkpoint, PATIENCE)
        before = committed("outage")
        link.refuses = False
        await asyncio.to_thread(
            running.wait_until, lambda: committed("outage")[0] not in before, PATIENCE
        )
        running.signal(signal.SIGTERM)
        code, result = await asyncio.to_thread(running.finish, PATIENCE)
    assert (code, result["resume"]) == (-signal.SIGTERM, f"paramserver train --resume {url}")
    assert len(committed("outage")) == 2
    assert result["checkpoint"].endswith(committed("outage")[0])
    check_resume_is_bit_identical(minio, "outage", tmp_path)


@pytest.mark.parametrize("hangs", [False, True], ids=["checkpoint-fails", "model-hangs"])
async def test_failed_final_upload_loses_nothing(
    minio: Minio, proxy: tuple[StallingProxy, dict[str, str]], tmp_path: Path, hangs: bool
) -> None:
    link, env = proxy
    prefix = f"unfinished-{hangs}"
    url = f"s3://{BUCKET}/{prefix}"
    link.hangs = hangs
    link.pattern = rb"PUT \S+/model\.safetensors" if hangs else rb"PUT \S+/0000-0000\.safetensors"
    options = ("--epochs", "1", "--output", url, "--set", "checkpoint.upload_timeout=1")
    with Running("paramserver", *DIGITS, *options, cwd=tmp_path, **env) as running:
        code, result = await asyncio.to_thread(running.finish, PATIENCE)
    assert (code, result["status"], len(committed(prefix))) == (75, "failed", hangs)
    assert f"the files are in {tmp_path / result['output']}" in running.stderr
    await link.close()
    command(tmp_path / "later", *shlex.split(result["error"].split("`")[1])[1:])
    model = (tmp_path / result["model_file"]).read_bytes()
    assert get(minio, f"{prefix}/{MODEL_FILE}") == model
    stored = json.loads(get(minio, f"{prefix}/result.json"))
    assert stored["status"] == "done"
    assert stored["checkpoint"] == f"{url}/checkpoints/{committed(prefix)[0]}"


def test_run_on_in_memory_data_is_usable_elsewhere(
    minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "cache"))
    url = f"s3://{BUCKET}/arrays"
    x = rng.normal(size=(200, 4)).astype(np.float32)
    data = x, (x[:, 0] > 0).astype(int)
    result = paramserver.train(data=data, output=url, epochs=2, peers=1, device="numpy")
    assert not any(Path("runs").iterdir())
    assert result.checkpoint is not None
    for location in (url, f"{url}/{MODEL_FILE}"):
        assert np.array_equal(paramserver.load(location).predict(x), result.model.predict(x))
        assert paramserver.evaluate(location, device="numpy")["accuracy"] == result.accuracy
    resume = ("train", "--json", "--resume", url, "--epochs", "3", "--output", "here")
    resumed = json.loads(command(tmp_path / "other", *resume).stdout)
    assert (resumed["history"]["epoch"], resumed["output"]) == ([1, 2, 3], "here")
    np.save("x.npy", x)
    predicted = command(tmp_path / "third", "predict", url, str(tmp_path / "x.npy"))
    assert len(predicted.stdout.splitlines()) == 1 + len(x)


def test_a_scripts_run_is_uploaded_tracked_and_resumed(minio: Minio, tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    url = f"s3://{BUCKET}/script"
    env = {**minio.environment, "PARAMSERVER_DEVICE__SELECT": "numpy"}
    options = ("run", "--json", "--peers", "1", "--set", "tracking.tensorboard=tb")
    for location, epochs in (("--output", 2), ("--resume", 3)):
        arguments = (*options, location, url, regression.__file__, "--epochs", str(epochs))
        with Running("paramserver", *arguments, cwd=tmp_path, **env) as running:
            code, result = running.finish(PATIENCE)
        assert (code, result["epochs"]) == (0, epochs), running.stderr
        assert result["model_file"] == f"{url}/{MODEL_FILE}"
    assert "after 10 steps" in running.stderr
    assert list(tmp_path.glob("tb/regression-*/events.out.*"))
    assert not list(tmp_path.glob("runs/*"))
