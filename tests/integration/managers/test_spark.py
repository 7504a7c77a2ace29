"""Training on Spark's local-cluster mode."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.managers.contract import START_TIMEOUT, LauncherContract, has_trained, submit
from tests.harness.managers.sandbox import wait_for
from tests.harness.managers.spark import Spark, open_spark
from tests.harness.process import ROOT, environment

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]


@pytest.fixture
def manager(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Spark]:
    with open_spark(tmp_path_factory.mktemp("spark")) as spark:
        yield spark


class TestSpark(LauncherContract):
    pass


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        (("--set", "launch.spark.master=spark://127.0.0.1:1"), 3, "cannot reach the Spark master"),
        (("--memory", "4G"), 2, "spark.executor.memoryOverhead"),
        pytest.param(
            ("--set", "launch.spark.master=sprak"), 3, "Master must", marks=pytest.mark.long
        ),
        pytest.param(("--peers", "3"), 3, "but Spark offers 2", marks=pytest.mark.long),
    ],
)
def test_bad_input_is_one_line(
    manager: Spark, tmp_path: Path, options: tuple[str, ...], code: int, message: str
) -> None:
    with submit(manager, tmp_path, "digits", *options) as running:
        assert running.finish(START_TIMEOUT)[0] == code, running.stderr
    *before, last = running.stderr.splitlines()
    assert message in last
    expected = ("starting a Spark", "waiting for Spark", "warning: launch.spark.master is given")
    assert all(line.startswith(expected) for line in before)


@pytest.mark.parametrize("cases", ["not long", pytest.param("long", marks=pytest.mark.long)])
def test_in_a_session(manager: Spark, tmp_path: Path, cases: str) -> None:
    """A session must live in the sandbox, and is too slow to start for each case."""
    file = Path(__file__).with_name("spark_session.py")
    options = (
        "-m",
        cases,
        f"--basetemp={tmp_path / 'cases'}",
        "--tb=short",
        "-rP",
        "--durations=0",
    )
    command = [sys.executable, "-m", "pytest", file, *options]
    done = manager.sandbox.run(command, manager.environment, cwd=ROOT, seconds=880)
    print(done.stdout, done.stderr)
    assert done.returncode == 0


@pytest.mark.long
def test_ctrl_c_under_spark_submit_saves_the_run(manager: Spark, tmp_path: Path) -> None:
    script = tmp_path / "job.py"
    log = tmp_path / "job.log"
    script.write_text(
        "import paramserver\n"
        "paramserver.train('digits', on='spark', epochs=100000, device='numpy', output='out')\n"
    )
    program = Path(manager.environment["SPARK_HOME"]) / "bin/spark-submit"
    command = [*manager.sandbox.prefix, "setsid", "--wait", program, "--master", "local[2]", script]
    env = environment(**manager.environment)
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=tmp_path, env=env, stdout=output, stderr=output)
    try:
        wait_for(lambda: has_trained(log.read_text()), log.read_text, START_TIMEOUT)
        (jvm,) = (
            p for p, words in manager.sandbox.processes().items() if words[0].endswith("java")
        )
        os.killpg(os.getpgid(jvm.pid), signal.SIGINT)
        process.wait(START_TIMEOUT)
    finally:
        process.kill()
        process.wait()
    assert json.loads((tmp_path / "out/result.json").read_text())["status"] == "stopped"
    assert (tmp_path / "out/model.safetensors").exists(), log.read_text()
    wait_for(lambda: not manager.sandbox.peers() and not manager.leftovers(), manager.leftovers, 60)
