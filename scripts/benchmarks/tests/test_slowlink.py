"""Tests of ``bench slowlink``: its network, its journal, and each of its cases."""

import contextlib
import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from paramserver.errors import UserError
from scripts.benchmarks.harness.journal import Journal, Record
from scripts.benchmarks.suites.slowlink.link_check import measure_link
from scripts.benchmarks.suites.slowlink.network import equal_links, open_network

pytestmark = pytest.mark.usefixtures("no_orphans")

SLOWLINK = (sys.executable, "-m", "scripts.benchmarks", "slowlink", "--quick", "--json")
MNIST_BYTES = 4 * 669_706
MNIST_STEPS = 20


def bench(*arguments: str) -> tuple[dict[str, dict[str, Any]], str]:
    result = subprocess.run([*SLOWLINK, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return {row["case"]: row for row in map(json.loads, result.stdout.splitlines())}, result.stderr


async def test_journal_measures_each_run_once(tmp_path: Path) -> None:
    numbers = iter(range(10))

    async def measure() -> Record:
        return {"number": next(numbers)}

    path = tmp_path / "runs.jsonl"
    for seeds, reused in (((0, 1, 0), 0), ((1, 2, 1), 1)):
        journal = Journal(path)
        for seed in seeds:
            assert await journal.get({"seed": seed, "speeds": (1, 2)}, measure) == {"number": seed}
        assert len(journal.reused) == reused


@pytest.mark.parametrize("line", ["text", "[]", '{"version": 0, "run": {}, "record": {}}'])
def test_journal_rejects_another_file(tmp_path: Path, line: str) -> None:
    (path := tmp_path / "other").write_text(line)
    with pytest.raises(UserError, match="line 1 is not a run"):
        Journal(path)


@pytest.mark.long
@pytest.mark.usefixtures("_namespaces")
@pytest.mark.parametrize("hosts", [2, 3])
async def test_link_is_no_faster_than_its_settings(hosts: int) -> None:
    async with open_network(equal_links(hosts, 20e6, 0.04), (0,)) as network:
        link = await measure_link(network)
        assert link.rtt >= 0.04
        assert network.hosts[1].sent > 10 * network.hosts[0].sent
        # Unshaped, it would be hundreds of megabytes.
        assert 0 < network.traffic < 100e6
        pids = [*network.delays, *(host.pid for host in network.hosts)]
    assert not any(map(psutil.pid_exists, pids))


@pytest.mark.long
@pytest.mark.usefixtures("_namespaces")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_hosts_and_their_processes_exit_with_the_benchmark(number: signal.Signals) -> None:
    command = [*SLOWLINK, "--case=link/*", "--case=kills"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        while not any(map(_is_server, psutil.Process(process.pid).children())):
            with contextlib.suppress(subprocess.TimeoutExpired):
                pytest.fail(f"it exited with code {process.wait(0.05)}")
        process.send_signal(number)
        _, errors = process.communicate()
    assert process.returncode == -number
    assert "Traceback" not in errors


def _is_server(process: psutil.Process) -> bool:
    try:
        return "--embedded" in process.cmdline()
    except psutil.Error:
        return False


@pytest.mark.long
@pytest.mark.usefixtures("_namespaces")
def test_traffic_is_counted_once_and_runs_are_reused() -> None:
    options = "--device=numpy", "--reuse=runs.jsonl", "--case=traffic/mnist/int8"
    rows, _ = bench(*options)
    int8 = rows["traffic/mnist/int8"]
    # In each step, each worker pushes and pulls the half of the model that the other host holds.
    # On a busy machine, one of them may take over the other's microbatch.
    assert 0.5 < int8["other"] * 1e6 / (2 * MNIST_BYTES * MNIST_STEPS) < 1.7
    assert int8["ratio"] > 1.5
    again, notes = bench(*options)
    assert again == rows
    assert "2 runs reused" in notes


@pytest.mark.long
@pytest.mark.usefixtures("_namespaces")
def test_asynchronous_training_survives_a_kill() -> None:
    rows, notes = bench("--case=kills")
    assert "kills: 1 per run" in notes
    assert rows["kills"]["ours"] == pytest.approx(rows["kills"]["other"], rel=0.2)
