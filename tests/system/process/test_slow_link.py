"""A run names the shard behind a real slow link, and a placement group keeps training off that link."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.machines import FAR_ADDRESS, NEAR_ADDRESS, two_machines
from tests.harness.process import Running

NEIGHBOR_ADDRESS = "10.77.0.3"
JOIN = f"{NEAR_ADDRESS}:7000"
TBF = "root tbf rate 2mbit burst 4kb latency 200ms"
EPOCHS = 40
STEPS_PER_EPOCH = 40
MODEL_BYTES = 4 * 4810
ONE_MODEL_PER_STEP = EPOCHS * STEPS_PER_EPOCH * MODEL_BYTES


def link_bytes(near: Sequence[str]) -> int:
    """Return the bytes that have crossed the link, both ways."""
    devices = subprocess.check_output([*near, "cat", "/proc/net/dev"], text=True)
    counters = devices.partition("near:")[2].split()
    return int(counters[0]) + int(counters[8])


@pytest.mark.long
def test_a_run_names_the_slow_shard_and_a_placement_group_relieves_it(tmp_path: Path) -> None:
    (tmp_path / "hidden").mkdir()
    env = {"HOME": str(tmp_path), "PARAMSERVER_DEVICE__SELECT": "numpy"}
    tc = shutil.which("tc", path=f"{os.environ['PATH']}:/usr/sbin")
    with two_machines(tmp_path / "hidden") as (near, far), ExitStack() as stack:
        for prefix, script in (
            (near, f"ip addr add {NEIGHBOR_ADDRESS}/24 dev near && {tc} qdisc add dev near {TBF}"),
            (far, f"{tc} qdisc add dev far {TBF}"),
        ):
            if subprocess.run([*prefix, "sh", "-c", script], check=False).returncode:
                pytest.skip("NO NETWORK OF ONE'S OWN: cannot limit a link's rate with tc")

        def start(prefix: list[str], *words: str) -> Running:
            running = Running("paramserver", *words, cwd=tmp_path, prefix=prefix, **env)
            return stack.enter_context(running)

        first = start(near, "start", "--embedded", "--listen", JOIN)
        first.wait_until(lambda: "others join" in first.stderr)
        laptop = ("start", "--join", JOIN, "--listen", f"{FAR_ADDRESS}:0", "--name=laptop")
        others = [
            start(near, "start", "--join", JOIN, "--listen", f"{NEIGHBOR_ADDRESS}:0"),
            start(near, "worker", "--join", JOIN),
            slow := start(far, *laptop),
        ]
        first.wait_until(lambda: all("listening on" in peer.stderr for peer in others), 120)
        train = ("train", "digits", "--set=cluster.min_slice_bytes=4096", "--json", "--join", JOIN)
        held_back = start(near, *train, "--epochs=10000")
        held_back.wait_until(lambda: "cluster.placement_group" in held_back.stderr, 240)
        print(held_back.stderr)
        assert "shard laptop: its slow link" in held_back.stderr
        for running in (held_back, slow):
            running.process.terminate()
            running.process.wait(120)

        relabeled = start(far, *laptop, "--set=cluster.placement_group=wifi")
        relabeled.wait_until(lambda: "listening on" in relabeled.stderr, 120)
        before = link_bytes(near)
        driver = start(near, *train, f"--epochs={EPOCHS}")
        code, result = driver.finish(240)
        assert (code, result["status"]) == (0, "done"), driver.stderr
        assert link_bytes(near) - before < ONE_MODEL_PER_STEP / 2
