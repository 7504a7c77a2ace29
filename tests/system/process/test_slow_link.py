"""A shard behind a real slow link gets no slices, so training sends nothing over that link."""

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
TBF = "root tbf rate 10mbit burst 16kb latency 200ms"
EPOCHS, STEPS_PER_EPOCH, MODEL_BYTES = 6, 40, 4 * 4810
ONE_MODEL_PER_STEP = EPOCHS * STEPS_PER_EPOCH * MODEL_BYTES


def link_bytes(near: Sequence[str]) -> int:
    """Return the bytes that have crossed the link, both ways."""
    devices = subprocess.check_output([*near, "cat", "/proc/net/dev"], text=True)
    counters = devices.partition("near:")[2].split()
    return int(counters[0]) + int(counters[8])


@pytest.mark.long
@pytest.mark.parametrize("label", [None, "everywhere"])
def test_chains_avoid_a_slow_link_unless_all_shards_share_a_placement_group(
    tmp_path: Path, label: str | None
) -> None:
    (tmp_path / "hidden").mkdir()
    env = {"HOME": str(tmp_path), "PARAMSERVER_DEVICE__SELECT": "numpy"}
    env |= {"PARAMSERVER_CLUSTER__PLACEMENT_GROUP": label} if label else {}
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
        others = [
            start(near, "start", "--join", JOIN, "--listen", f"{NEIGHBOR_ADDRESS}:0"),
            start(far, "start", "--join", JOIN, "--listen", f"{FAR_ADDRESS}:0", "--name=laptop"),
            start(near, "worker", "--join", JOIN),
        ]
        first.wait_until(lambda: all("listening on" in peer.stderr for peer in others), 120)
        if label is None:  # on a loaded machine, that takes longer than a run waits
            first.wait_until(lambda: f"keeping slices off {FAR_ADDRESS}" in first.stderr, 600)
        probes = link_bytes(near)
        train = ("train", "digits", f"--epochs={EPOCHS}", "--set=cluster.min_slice_bytes=4096")
        driver = start(near, *train, "--json", "--join", JOIN)
        code, result = driver.finish(240)
        assert (code, result["status"]) == (0, "done"), driver.stderr
        training = link_bytes(near) - probes
        print(f"bytes on the slow link: {probes:,} before the run, {training:,} during it")
        code, status = start(near, "status", "--json", "--join", JOIN).finish()
        if label is None:
            assert [*status["avoided_hosts"]] == [FAR_ADDRESS]
            assert training < ONE_MODEL_PER_STEP / 2
        else:
            assert not status["avoided_hosts"]
            assert training > ONE_MODEL_PER_STEP
