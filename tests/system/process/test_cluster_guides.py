"""The cluster of the README and that of the operations guide work as written, with a real ZooKeeper."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.harness.documents import code_blocks, readme_sections
from tests.harness.numpy_scripts.runs import assert_trained, copy_script
from tests.harness.process import (
    POLL_SECONDS,
    ROOT,
    THROTTLED_ENV,
    WITH_SPARES,
    Hold,
    environment,
    wait_for_exit,
)
from tests.harness.zookeeper.server import free_ports

pytestmark = [pytest.mark.usefixtures("zookeeper", "no_orphans"), pytest.mark.timeout(400)]

PORTS = ("2181", "8081", "8082", "8083", "8084")
PROMPT = "<prompt>"


class Terminal:
    """A shell that exits at the first error. Free ports replace the documents' `PORTS`."""

    def __init__(self, shell: subprocess.Popen[bytes], screen: Path) -> None:
        self._shell = shell
        self._screen = screen
        self._ports = dict(zip(PORTS, map(str, free_ports(len(PORTS))), strict=True))
        self._start = 0

    @property
    def output(self) -> str:
        """What the shell and its jobs have printed since the last commands were entered."""
        return self._screen.read_bytes()[self._start :].decode(errors="replace")

    def enter(self, commands: str, until: str = PROMPT) -> str:
        """Run commands, wait until they or their jobs print ``until``, and return the output."""
        self._start = self._screen.stat().st_size
        commands = re.sub(r"\d+", lambda number: self._ports.get(number[0], number[0]), commands)
        assert self._shell.stdin is not None
        self._shell.stdin.write(f"{commands}\necho '{PROMPT}'\n".encode())
        self.wait_until(lambda: PROMPT in self.output and until in self.output)
        return self.output

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition()`` is true; fail if the shell exits first or time runs out."""
        deadline = time.monotonic() + 180
        while not condition():
            assert wait_for_exit([self._shell.pid], POLL_SECONDS), self.output
            assert time.monotonic() < deadline, self.output


@contextlib.contextmanager
def open_terminal(clone: Path, **env: str) -> Iterator[Terminal]:
    """Yield a terminal in a stand-in for a clone, whose scripts use this environment as it is."""
    shutil.copytree(ROOT / "scripts/lib", clone / "scripts/lib")
    shutil.copy(ROOT / "scripts/zookeeper", clone / "scripts")
    with (clone / "scripts/lib/environment.sh").open("a") as library:
        library.write(f"root='{ROOT}' venv='{sys.prefix}'\nensure_environment() {{ :; }}\n")
    screen = clone / "screen"
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with (
        screen.open("ab") as output,
        subprocess.Popen(
            ["bash", "-e"],
            bufsize=0,
            cwd=clone,
            env=environment(PATH=path, no_proxy="*", **env),
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            start_new_session=True,
        ) as shell,
    ):
        try:
            yield Terminal(shell, screen)
        finally:
            os.killpg(shell.pid, signal.SIGKILL)


def bash_blocks(text: str) -> list[str]:
    return re.findall(r"```bash\n(.*?)```", text, re.DOTALL)


def test_cluster_of_the_readme(tmp_path: Path) -> None:
    section = readme_sections()["A cluster"].replace("--epochs 1000", "--epochs 30")
    (commands,) = bash_blocks(section)
    zookeeper, status, kill_leader, stop = re.findall(
        r"`((?:\./scripts/|paramserver status|kill )[^`]*)`", section
    )
    (election,) = re.findall(r"`([^`]* was elected leader)`", section)
    hold = Hold(tmp_path, gradients=40)
    env = {**THROTTLED_ENV, **hold.env, **WITH_SPARES}
    with open_terminal(copy_script(tmp_path), **env) as terminal:
        terminal.enter(f"TMPDIR=$PWD {zookeeper}", until="serving")
        # In the background, the training leaves this shell free to stand in for the second terminal.
        output = terminal.enter(f"{commands.strip()} & run=$!", until=" step ")
        assert "pushing deltas" in output
        assert re.search(r"must stay on: .* no shard has cluster.storage", output)
        assert "listening on" not in output, "the peers' logs would garble the progress bar"

        def is_balanced() -> bool:
            output = terminal.enter(status)
            assert re.search(r"shard-1 .*, leader ", output)
            return len(re.findall(r"shard \([1-9] primary slices?, [1-9] backup", output)) == 2

        terminal.wait_until(is_balanced)
        assert '"kind":"zookeeper"' in terminal.enter("curl -sS 127.0.0.1:8082/status")

        # Any peer may be elected. The README shows the usual one, which has joined first.
        output = terminal.enter(kill_leader, until="was elected leader")
        assert election in re.sub(r"worker-\d was elected", "shard-2 was elected", output)
        hold.release()
        assert re.search(r"^test accuracy 0\.9", terminal.enter("wait $run"), re.MULTILINE)
        (path,) = tmp_path.glob("runs/digits-*/result.json")
        assert json.loads(path.read_text())["restarts"] == 0

        (tmp_path / "task.py").write_text(*code_blocks("docs/how-to/custom-task.md", "python"))
        assert "weights [3.0, -2.0, 1.0]" in terminal.enter("python task.py")

        # A script's run takes the same file, even if a peer has the port that it names.
        terminal.enter("printf '[status]\\nport = 8082\\n' >> cluster.toml")
        terminal.enter("paramserver run --config cluster.toml --workers 2 code/fit.py")
        assert re.search(r"must stay on: .* script, even with cluster.storage", terminal.output)
        assert_trained(tmp_path)
        assert re.search(r"run fit-\S+ started", (tmp_path / "shard-2.log").read_text())
        terminal.enter(f"{stop}; wait")


def test_operations_guide(tmp_path: Path) -> None:
    text = (ROOT / "docs/how-to/operations.md").read_text().replace("--epochs 500", "--epochs 15")
    zookeeper, start, train, restart, compare, status, endless, control, end = bash_blocks(text)
    *restart_peers, stop_zookeeper, start_zookeeper = restart.splitlines()
    lab = tmp_path / "lab"

    def all_peers_logged(pattern: str) -> bool:
        return sum(bool(re.search(pattern, log.read_text())) for log in lab.glob("*.log")) == 4

    hold = Hold(tmp_path, gradients=0)
    hold.release()
    with open_terminal(tmp_path, **THROTTLED_ENV, **hold.env) as terminal:
        terminal.enter(zookeeper, until="serving")
        assert "does not need this machine unless the cluster runs on it" in terminal.enter(start)

        hold = Hold(tmp_path, gradients=0)
        terminal.enter(train, until=" step ")
        terminal.enter("\n".join(restart_peers))
        # The driver ran on a shard that has been restarted, and its successor needs ZooKeeper to join.
        terminal.wait_until(lambda: "and 1 driver" in terminal.enter(status))
        terminal.enter(stop_zookeeper)
        terminal.wait_until(lambda: all_peers_logged("is unreachable"))
        (address,) = re.findall(r"listening on (\S+)", (lab / "shard-1.log").read_text())
        output = terminal.enter(f"{status.strip()} --join {address}")
        assert re.search(r"4 peers and 1 driver, degraded.*: session suspended", output, re.DOTALL)
        terminal.enter(start_zookeeper)
        terminal.wait_until(lambda: all_peers_logged("is reachable again"))
        # A peer that has started between two drivers sees the second one resume the run.
        assert all_peers_logged(r"run \S+ (is in progress|resumed)")
        assert "worker-1 left" not in (lab / "worker-2.log").read_text()
        assert not (lab / "second/model.safetensors").exists()

        hold.release()
        first, second = re.findall(r"^([0-9a-f]{64})  ", terminal.enter(compare), re.MULTILINE)
        assert first == second
        assert json.loads((lab / "second/result.json").read_text())["restarts"] == 0
        terminal.wait_until(lambda: ", leader " in terminal.enter(status))
        assert ": session connected" in terminal.output

        Hold(tmp_path, gradients=0)
        terminal.enter(endless, until=" step ")
        terminal.enter(control + end)
