"""A cluster of two machines without a cluster manager, from the commands that ``start`` prints."""

import shlex
import shutil
import stat
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.machines import NEAR_ADDRESS, two_machines
from tests.harness.process import Running, environment

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

ADDRESS = f"{NEAR_ADDRESS}:7000"
TIMEOUT = 240.0


def printed(shard: Running, start: str) -> list[str]:
    """Return the words of the printed command that begins with ``start``."""
    shard.wait_until(lambda: "paramserver train" in shard.stderr, TIMEOUT)
    (line,) = (line for line in shard.stderr.splitlines() if line.startswith(f"  {start}"))
    return shlex.split(line)


def test_printed_commands_join_and_train_without_showing_the_secret(tmp_path: Path) -> None:
    homes = {"near": tmp_path / "near", "far": tmp_path / "far"}
    for home in homes.values():
        home.mkdir()
    with two_machines(hidden=homes["near"]) as (near, far), ExitStack() as stack:

        def start(machine: str, *words: str) -> Running:
            env = {"HOME": str(homes[machine]), "PARAMSERVER_DEVICE__SELECT": "numpy"}
            prefix = near if machine == "near" else far
            return stack.enter_context(Running(*words, cwd=tmp_path, prefix=prefix, **env))

        command = ("paramserver", "start", "--embedded", "--listen", ADDRESS)
        shard = start("near", *command)
        worker = printed(shard, "paramserver worker")
        assert worker == ["paramserver", "worker", "--join", ADDRESS]
        _, option, source, destination = printed(shard, "scp")
        assert (option, destination) == ("-p", "~/")
        host, _, name = source.partition(":")
        assert host.endswith(f"@{NEAR_ADDRESS}")
        secret = Path(name).read_text().strip()
        assert stat.S_IMODE(Path(name).stat().st_mode) == 0o600

        refused = start("far", *worker)
        assert refused.process.wait(TIMEOUT) == 3
        (line,) = refused.stderr.splitlines()
        assert f"copy ~/{Path(name).name} from the machine that started the cluster" in line

        shutil.copy2(name, homes["far"])  # as scp -p does
        shard.process.kill()
        shard.process.wait()
        shard = start("near", *command)
        train = printed(shard, "paramserver train")
        assert f"using the secret in {name}" in shard.stderr
        start("far", *worker)
        driver = start("near", *train, "--epochs", "1", "--json")
        code, result = driver.finish(TIMEOUT)
        assert (code, result["status"]) == (0, "done"), driver.stderr

        assert start("far", "paramserver", "tables", "--join", ADDRESS).process.wait(TIMEOUT) == 0
        script = f"import paramserver\nwith paramserver.connect_sync({ADDRESS!r}): pass"
        env = environment(HOME=str(homes["far"]))
        subprocess.run([*far, sys.executable, "-c", script], env=env, timeout=TIMEOUT, check=True)

        # A peer that cannot start leaves no secret behind that would shadow the cluster's.
        failed = start("near", *command, "--set", "cluster.name=second")
        assert failed.process.wait(TIMEOUT) == 3
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    holders = {path for path in files if secret.encode() in path.read_bytes()}
    assert holders == {home / Path(name).name for home in homes.values()}
    assert holders == set(tmp_path.rglob(".paramserver-*"))
