"""``--device all``, with two CPU devices standing in for GPUs."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from nodes.cli.worker import worker_commands
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver_kernels.engine.device_info import DeviceInfo
from tests.harness.process import Running, wait_for_exit

pytestmark = pytest.mark.usefixtures("no_orphans")


def test_each_worker_gets_its_own_name_device_and_port() -> None:
    cards = [DeviceInfo(index, "A card", "A platform", "gpu", 4, 8 << 30, "1") for index in (1, 3)]
    commands = worker_commands(cards, "box", PeerConfig(cluster=ClusterConfig(port=7001)), [])
    assert [*commands] == ["box-gpu0", "box-gpu1"]
    assert "--device 3 " in " ".join(commands["box-gpu1"])
    assert commands["box-gpu1"][-2:] == ["--set", "cluster.port=7002"]
    assert not any("status.port" in argument for argument in commands["box-gpu1"])


def test_one_worker_per_device_runs_until_the_command_is_stopped(tmp_path: Path) -> None:
    with Running("paramserver", "start", "--embedded", "--roles", "none", cwd=tmp_path) as host:
        host.wait_until(lambda: "others join" in host.stderr)
        (address,) = re.findall(r"--join (\S+);", host.stderr)
        command = ("--join", address, "--device", "all", "--name", "box")
        with Running("nodes", *command, cwd=tmp_path, POCL_DEVICES="pthread pthread") as workers:
            workers.wait_until(lambda: workers.stderr.count("listening on") == 2, 100)
            children = workers.children()
            assert sorted(children) == ["box-cpu0", "box-cpu1"]
            assert workers.stderr.count("no GPU found: using ") == 1
            os.kill(children["box-cpu0"], signal.SIGTERM)
            workers.wait_until(lambda: "still running: box-cpu1" in workers.stderr)
            workers.signal(signal.SIGTERM)
            assert workers.process.wait(60) == -signal.SIGTERM
            assert workers.stderr.count("shutting down gracefully: SIGTERM") == 2
            assert not wait_for_exit([*children.values()], 30.0)
