"""The child processes of shards and drivers follow a rotation of the secret."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from paramserver.checkpoint.storage.identity import init_storage
from paramserver.config.keyring import Keyring
from paramserver.config.sections import ClusterConfig
from paramserver.monitor.doctor.cluster import check_cluster
from tests.harness.keyrings import OLD, PHASES, write_secrets
from tests.harness.numpy_scripts.runs import copy_script, events, start
from tests.harness.process import SLOW_WORKERS, Hold, Running, run
from tests.harness.standalone import NUMPY

pytestmark = pytest.mark.usefixtures("no_orphans")


async def rotate(path: Path, address: str, peers: int) -> None:
    """Go through all phases, each until the doctor finds that ``peers`` peers have finished it."""
    for phase in PHASES:
        write_secrets(path, phase)
        lines: list[str] = []
        async with asyncio.timeout(60):
            while f"the same secrets are held by {peers} peers" not in "".join(lines):
                await asyncio.sleep(0.2)
                await check_cluster(ClusterConfig(), address, Keyring(path), lines.append)


def test_detached_run_keeps_its_driver(tmp_path: Path) -> None:
    write_secrets(path := tmp_path / "secret", [OLD])
    init_storage(storage := str(tmp_path / "storage"))
    hold = Hold(tmp_path, gradients=3)
    secret = ("--secret-file", "secret")
    env = {**NUMPY, **SLOW_WORKERS, **hold.env, "TMPDIR": str(tmp_path)}
    with ExitStack() as stack:

        def peer(*arguments: str) -> Running:
            one = Running("paramserver", *arguments, *secret, cwd=tmp_path, **env)
            stack.enter_context(one).wait_until(lambda: "listening on" in one.stderr)
            return one

        shard = peer("start", "--embedded", f"--set=cluster.storage={storage}")
        (address,) = re.findall(r"listening on (\S+)", shard.stderr)
        peer("worker", "--join", address)
        where = ("--join", address, *secret)
        name = run(
            "paramserver",
            "train",
            "digits",
            "--epochs=2",
            "--detach",
            *where,
            cwd=tmp_path,
            **NUMPY,
        )
        asyncio.run(rotate(path, address, peers=3))
        hold.release()
        done = run(
            "paramserver", "runs", "attach", name.stdout.strip(), "--json", *where, cwd=tmp_path
        )
        assert json.loads(done.stdout)["status"] == "done"
        assert done.stderr.count("driving it on") == 1


@pytest.mark.long
def test_script_replaces_a_worker_after_its_secret_was_rotated(tmp_path: Path) -> None:
    home = copy_script(tmp_path)
    write_secrets(path := home / "secret", [OLD])
    (home / "slow").touch()
    options = ("--peers", "1", "--output", "out", "--secret-file", "secret")
    with start(home, *options, "code/fit.py") as running:
        running.wait_until(lambda: bool(events(home, "epoch")))
        (address,) = re.findall(r"machine with: .* --join (\S+)", running.stderr)
        asyncio.run(rotate(path, address, peers=3))
        assert run("paramserver", "status", cwd=home).returncode == 0  # it finds the local run
        os.kill(running.children()["worker-0"], signal.SIGKILL)
        (home / "slow").unlink()
        code, result = running.finish()
    assert (code, result["status"], result["replaced_peers"]) == (0, "done", 1)
