"""Training over OpenSSH, with the driver on the user's machine."""

import contextlib
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from paramserver.config import SshConfig
from paramserver.remote import find_packages
from tests.harness.managers.contract import (
    COMMON,
    CSV,
    ENDLESS,
    START_TIMEOUT,
    checksum,
    driver,
    has_recorded_an_epoch,
    local_checksum,
    secret_of,
    submit,
    wait_for_training,
)
from tests.harness.managers.sandbox import wait_for
from tests.harness.managers.ssh import Host, SshNetwork, open_ssh
from tests.harness.process import THROTTLE_PATH, Hold, Running, run
from tests.harness.searches import read_lines

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

FRESH = ("--on", "ssh", "--hosts", "host1,host2")
PROJECT = {
    "parts/__init__.py": "",
    "parts/model.py": """
from torch import nn

def build():
    return nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 1))
""",
    "parts/data.py": """
import numpy, torch
from torch.utils.data import DataLoader, TensorDataset

rows = torch.tensor(numpy.loadtxt("rows.txt", dtype="float32"))
loader = DataLoader(TensorDataset(rows[:, :2], rows[:, 2:]), batch_size=8, shuffle=True)
""",
    "rows.txt": "".join(f"{i % 7} {i % 5} {i % 7 - i % 5}\n" for i in range(32)),
    "train.py": """
import os, socket, sys, time
import torch
import paramserver.torch
from parts.data import loader
from parts.model import build

torch.manual_seed(0)
model = build()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
run = paramserver.torch.prepare(model, optimizer)
for epoch in run.epochs(100):
    for batch in run.steps(loader):
        optimizer.zero_grad()
        for x, y in batch:
            run.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        if os.path.exists(sys.argv[1]):
            time.sleep(0.5)
    if run.is_main:
        print("the main worker is on", socket.gethostname())
if run.is_main:
    torch.save(model.state_dict(), "final.pt")
""",
}


def write_project(directory: Path) -> Path:
    for name, text in PROJECT.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A folder with the wheels that the project needs."""
    project = write_project(tmp_path_factory.mktemp("wheels"))
    packages = find_packages(SshConfig(), project / "train.py", ["s3"])
    pins = [f"{name}=={version}" for name, version in packages.versions.items()]
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--wheel-dir", project / "wheels"]
    subprocess.run([*command, *packages.requirements, *pins], check=True)
    yield project / "wheels"
    shutil.rmtree(project)


@contextlib.contextmanager
def behind_firewalls(directory: Path, wheels: Path | None) -> Iterator[tuple[SshNetwork, Hold]]:
    """Yield two hosts that can install only ``wheels``, and see a `Hold` in a new ``directory``."""
    directory.mkdir()
    hold = Hold(directory, gradients=30)
    variables = {
        "PIP_NO_INDEX": 1,
        "PIP_FIND_LINKS": wheels,
        "PYTHONPATH": THROTTLE_PATH,
        **hold.env,
    }
    profile = "".join(f"export {name}={value}\n" for name, value in variables.items())
    with open_ssh(
        only_port_22=True, shared=[directory, wheels or directory], fresh=True
    ) as network:
        for host in network.hosts:
            (host.home / ".bashrc").write_text(profile)
        yield network, hold
        wait_for(lambda: not network.leftovers(), network.leftovers, 30)


def start(network: SshNetwork, directory: Path, arguments: Sequence[str]) -> Running:
    return Running("paramserver", *arguments, cwd=directory, prefix=network.sandbox.prefix)


def count_events(output: Path, *kinds: str) -> int:
    return sum(event["kind"] in kinds for event in read_lines(output / "events.jsonl"))


def reboot(host: Host, running: Running, output: Path) -> None:
    """Cut a host's power until the run has noticed that, and wait until its worker has joined again."""
    host.power_off()
    running.wait_until(lambda: count_events(output, "left", "evicted") > 0, START_TIMEOUT)
    joined = count_events(output, "joined", "recovered")
    host.power_on()
    running.wait_until(lambda: count_events(output, "joined", "recovered") > joined, START_TIMEOUT)


@pytest.mark.parametrize("python", ["existing", pytest.param("fresh", marks=pytest.mark.long)])
def test_script_equals_a_local_run_despite_an_edit_and_a_reboot_of_the_main_host(
    python: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    pytest.importorskip("torch")
    wheels = request.getfixturevalue("wheels") if python == "fresh" else None
    local = write_project(tmp_path / "local")
    remote = write_project(tmp_path / "remote")
    common = ["--json", "--microbatches", "2", "--cpus", "1", "--output", "out"]
    common += ["--set", "device.select=numpy", "train.py"]
    with behind_firewalls(tmp_path / "shared", wheels) as (network, hold):
        options = FRESH if wheels else network.options
        common.append(hold.env["HOLD_FILE"])
        with start(network, remote, ["run", *options, *common]) as running:
            main = re.compile(r"the main worker is on host(\d)")
            running.wait_until(lambda: bool(main.search(running.stderr)), 2 * START_TIMEOUT)
            for name in ("train.py", "parts/model.py", "rows.txt"):
                (remote / name).write_text("edited")
            reboot(
                network.hosts[int(main.findall(running.stderr)[-1]) - 1], running, remote / "out"
            )
            hold.release()
            code, result = running.finish(START_TIMEOUT)
            assert (code, result["status"]) == (0, "done"), running.stderr
    assert "behind ssh -R" in running.stderr
    assert running.stderr.count("this machine must stay on") == 1
    assert running.stderr.count("sending paramserver") == 2, "not again after the reboot"
    done = run("paramserver", "run", "--peers", "1", *common, cwd=local, seconds=START_TIMEOUT)
    assert done.returncode == 0, done.stderr
    assert checksum(remote / "out") == checksum(local / "out")
    assert (remote / "final.pt").read_bytes() == (local / "final.pt").read_bytes()
    assert (remote / "train.py").read_text() == "edited"


@pytest.mark.long  # the test of the script with an existing Python is the cheaper one
def test_table_on_fresh_hosts_equals_a_local_run_and_a_second_launch_sends_nothing(
    wheels: Path, tmp_path: Path
) -> None:
    shutil.copy(CSV[0], tmp_path)  # the hosts can read the original
    command = ["train", Path(CSV[0]).name, *CSV[1:], *COMMON, *FRESH, "--cpus", "1", "--output"]
    with behind_firewalls(tmp_path / "shared", wheels) as (network, hold):
        for module in Path("/usr/lib").glob("python3*/ensurepip"):  # as without python3-venv
            network.hosts[1].sandbox.run(["mount", "-t", "tmpfs", "none", module], cwd=Path("/"))
        with start(network, tmp_path, [*command, "first"]) as first:
            first.wait_until(lambda: has_recorded_an_epoch(tmp_path / "first"), 2 * START_TIMEOUT)
            reboot(network.hosts[0], first, tmp_path / "first")
            hold.release()
            assert first.finish(START_TIMEOUT)[0] == 0, first.stderr
        with start(network, tmp_path, [*command, "second"]) as second:
            assert second.finish(START_TIMEOUT)[0] == 0, second.stderr
    assert first.stderr.count("installing packages with pip\n") == 2
    assert "host2: sending pip" in first.stderr
    assert not re.search("sending|installing", second.stderr)
    assert checksum(tmp_path / "first") == checksum(tmp_path / "second") == local_checksum(CSV)


def test_each_broken_host_gets_one_line_while_localhost_trains(tmp_path: Path) -> None:
    causes = [
        "key is unknown",
        "refused the login",
        "no Python",
        "disk is full",
        "package index",
    ]
    with open_ssh(hosts=5) as network:
        known = network.ssh_directory / "known_hosts"
        known.write_text(known.read_text().partition("\n")[2])
        network.hosts[1].authorized_keys.write_text("")
        network.hosts[2].hide_python()
        network.hosts[3].limit_disk(1 << 20)
        (network.hosts[4].home / ".bashrc").write_text("printf Welcome; export PIP_NO_INDEX=1")
        names = [host.name for host in network.hosts]
        command = ["train", "iris", *COMMON, "--epochs", "1", "--on", "ssh", "--hosts"]
        with start(network, tmp_path, [*command, ",".join([*names, "localhost"])]) as running:
            assert running.finish(START_TIMEOUT)[0] == 0, running.stderr
        for name, cause in zip(names, causes, strict=True):
            (line,) = re.findall(f"{name} is .*", running.stderr)
            assert cause in line
        assert running.stderr.count("Welcome") == 1
        assert not list(network.hosts[4].home.glob(".cache/paramserver/ssh/environment-*/*"))
        with start(network, tmp_path, [*command, "host1"]) as alone:
            assert alone.finish()[0] == 3
        (line,) = alone.stderr.splitlines()
        assert causes[0] in line


@pytest.mark.long  # the unit tests of the agent are the cheaper ones
def test_late_host_joins_and_neither_a_cut_link_nor_a_killed_driver_leaves_a_process(
    tmp_path: Path,
) -> None:
    with open_ssh() as network:
        late = network.hosts[1]
        late.power_off()
        for host in network.hosts:
            (host.home / ".bashrc").write_text(f"export PYTHONPATH={THROTTLE_PATH}")
        options = ("--driver", "localhost", "--set", "cluster.recovery_timeout=20")
        with submit(network, tmp_path, *ENDLESS, *options) as running:
            wait_for_training(running)
            joined = count_events(tmp_path / "out", "joined")
            late.power_on()
            running.wait_until(lambda: count_events(tmp_path / "out", "joined") > joined, 120)
            assert "ssh -R" not in running.stderr
            secret = secret_of(driver(running))
            for process, words in (network.sandbox.processes() | late.processes()).items():
                with contextlib.suppress(psutil.Error):
                    assert secret not in " ".join([*words, *process.environ().values()])
            late.cut_link()
            running.wait_until(lambda: not late.processes(), 20 + 30)
            network.hosts[0].peers()["host1-peer-0"].suspend()
            driver(running).kill()
            wait_for(lambda: not network.leftovers(), network.leftovers, 30)


@pytest.mark.long  # the unit tests place the trials
def test_search_spreads_its_trials_over_the_hosts(tmp_path: Path) -> None:
    search = ["search", "iris", "--over", "train.learning_rate=0.01,0.1", "--epochs", "2", "--json"]
    search += ["--device", "numpy", "--peers", "1", "--parallel", "2"]
    with open_ssh() as network, start(network, tmp_path, [*search, *network.options]) as running:
        assert running.finish(START_TIMEOUT)[0] == 0, running.stderr
        logs = "".join(log.read_text() for log in tmp_path.rglob("*-peer-0.log"))
        assert all(f"listening on {host.address}" in logs for host in network.hosts)
