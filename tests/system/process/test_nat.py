"""A pure worker only dials out, so it trains from behind a real NAT."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.machines import NEAR_ADDRESS, behind_nat, two_machines
from tests.harness.process import Running

JOIN = f"{NEAR_ADDRESS}:7000"


@pytest.mark.long
def test_worker_behind_nat_trains_with_compressed_deltas(tmp_path: Path) -> None:
    (tmp_path / "hidden").mkdir()
    env = {"HOME": str(tmp_path), "PARAMSERVER_DEVICE__SELECT": "numpy"}
    with (
        two_machines(tmp_path / "hidden") as (near, router),
        behind_nat(near, router) as inside,
        ExitStack() as stack,
    ):

        def start(prefix: list[str], *words: str) -> Running:
            running = Running("paramserver", *words, cwd=tmp_path, prefix=prefix, **env)
            return stack.enter_context(running)

        shard = start(near, "start", "--embedded", "--listen", JOIN)
        shard.wait_until(lambda: "others join" in shard.stderr)
        worker = start(inside, "worker", "--join", JOIN, "--listen", "10.78.0.2:7001")
        worker.wait_until(lambda: "listening on" in worker.stderr)
        dial = ["timeout", "8", "bash", "-c", "exec 3<>/dev/tcp/10.78.0.2/7001"]
        assert subprocess.run([*near, *dial], check=False).returncode == 124, "it must time out"
        train = ("train", "digits", "--epochs=10", "--json", "--join", JOIN)
        driver = start(near, *train, "--consistency=asp")
        code, result = driver.finish(240)
        assert (code, result["status"], result["repeated_examples"]) == (0, "done", 0), (
            driver.stderr
        )
        assert result["accuracy"] > 0.8
        assert "warning" not in shard.stderr + worker.stderr + driver.stderr
