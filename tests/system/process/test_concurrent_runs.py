"""Four `paramserver train` commands share a standing cluster whose peers are killed."""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import THROTTLED_ENV, Hold, Running, run

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("no_orphans")]

TRAIN = ("train", "digits", "--json", "--epochs", "12", "--set", "train.microbatches=4")
SEEDS = ("1", "2", "3")


def digest(directory: Path) -> str:
    return hashlib.sha256((directory / "model.safetensors").read_bytes()).hexdigest()


def test_three_runs_match_their_solo_checksums_beside_a_diverging_one(tmp_path: Path) -> None:
    hold = Hold(tmp_path, gradients=1)
    with contextlib.ExitStack() as stack:

        def start(*arguments: str) -> Running:
            running = Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV, **hold.env)
            return stack.enter_context(running)

        def start_peer(name: str) -> Running:
            roles = "shard,worker" if name.startswith("peer") else "worker"
            peer = start("worker", "--name", name, "--roles", roles, *join)
            peer.wait_until(lambda: "listening on" in peer.stderr)
            return peer

        def train(output: str, *more: str) -> Running:
            return start(*TRAIN, *join, "--output", output, *more)

        def status() -> dict[str, Any]:
            done = run("paramserver", "status", "--json", *join, cwd=tmp_path)
            assert done.returncode == 0, done.stderr
            return json.loads(done.stdout)

        def steps() -> list[int]:
            return [one["state"]["steps"] if one["state"] else 0 for one in status()["runs"]]

        def is_repaired(victim: str) -> bool:
            tables = status()["map"]["tables"].values()
            names = {peer["name"] for table in tables for peer in table["peers"]}
            return victim not in names and all(table["replicas"] == 2 for table in tables)

        host = start("start", "--embedded", "--roles", "none")
        host.wait_until(lambda: "others join" in host.stderr)
        join = ("--join", re.findall(r"--join (\S+);", host.stderr)[0])
        names = ("peer-0", "peer-1", "peer-2", "worker-3", "worker-4")
        peers = {name: start_peer(name) for name in names}
        drivers = [train(f"shared-{seed}", "--seed", seed) for seed in SEEDS]
        host.wait_until(lambda: sum(map(bool, steps())) == 3, 120.0)

        ambiguous = run("paramserver", "runs", "checkpoint", *join, cwd=tmp_path)
        assert (ambiguous.returncode, "name one of them" in ambiguous.stderr) == (2, True)
        name = re.findall(r"run (digits-[\w-]+)", drivers[1].stderr)[0]
        saved = run("paramserver", "runs", "checkpoint", name, *join, cwd=tmp_path)
        assert "shared-2/checkpoints/" in saved.stdout, saved.stderr

        diverging = train("diverging", "--set", "train.learning_rate=1e30")
        diverging.wait_until(
            lambda: "training on" in diverging.stderr or "diverged" in diverging.stderr
        )
        for victim in ("peer-0", "worker-3", "peer-1"):
            peers[victim].signal(signal.SIGKILL)
            host.wait_until(lambda victim=victim: is_repaired(victim), 120.0)
            peers[victim] = start_peer(victim)
        code, result = diverging.finish()
        assert (code, "diverged" in result["error"]) == (1, True), diverging.stderr
        assert len(steps()) == 3, "the other runs must still be training"
        hold.release()
        for driver in drivers:
            code, result = driver.finish(300.0)
            assert (code, result["status"], result["restarts"]) == (0, "done", 0), driver.stderr
        assert [peer.process.poll() for peer in peers.values()] == [None] * len(peers)
        for seed in SEEDS:
            assert train(f"solo-{seed}", "--seed", seed).finish(300.0)[0] == 0
    solo = [digest(tmp_path / f"solo-{seed}") for seed in SEEDS]
    assert [digest(tmp_path / f"shared-{seed}") for seed in SEEDS] == solo
    assert len(set(solo)) == len(SEEDS)
