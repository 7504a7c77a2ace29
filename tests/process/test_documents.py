"""What the documents tell a person to type works as it stands there."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import ROOT, Running, environment, run
from tests.harness.zookeeper.server import LocalEnsemble

pytestmark = pytest.mark.usefixtures("no_orphans")


def commands(document: str) -> str:
    """Return the blocks of a document that are marked as a shell's."""
    return "".join(re.findall(r"```sh\n(.*?)```", (ROOT / document).read_text(), re.DOTALL))


@pytest.mark.parametrize(
    "document",
    [
        "README.md",
        *(
            pytest.param(f"docs/{name}.md", marks=pytest.mark.long)
            for name in ("consistency", "checkpoints", "data")
        ),
    ],
)
def test_the_commands_run(tmp_path: Path, document: str) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-e"],
        input=commands(document),
        cwd=tmp_path,
        env=environment(PATH=path, PARAMSERVER_TRAIN__EPOCHS="8"),  # the usual 30 take long
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    sums = re.findall(r"^([0-9a-f]{64})  ", done.stdout, re.MULTILINE)
    assert len(set(sums)) == len(sums) / 2, "the same bits on any cluster"
    if document == "README.md":
        accuracies = re.findall(r"^test accuracy ([\d.]+)", done.stdout, re.MULTILINE)
        assert [float(one) > 0.8 for one in accuracies] == [True] * 4


def test_the_library_example_fits_its_line(tmp_path: Path) -> None:
    text = (ROOT / "README.md").read_text()
    (code,) = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    (tmp_path / "example.py").write_text(code.replace("127.0.0.1:7000", address))
    with Running("paramserver", "start", "--embedded", "--listen", address, cwd=tmp_path) as peer:
        peer.wait_until(lambda: "others join" in peer.said)
        copies = [
            subprocess.Popen(
                [sys.executable, "example.py"],
                cwd=tmp_path,
                env=environment(),
                stdout=subprocess.PIPE,
                text=True,
            )
            for _ in range(2)
        ]
        for copy in copies:
            out, _ = copy.communicate(timeout=60)
            assert copy.returncode == 0
            assert out == "weights [3.0, -2.0, 1.0]\n"
        peer.process.terminate()
        assert peer.process.wait(10) != 0


@pytest.mark.usefixtures("zookeeper")
def test_zookeeper_takes_its_configuration(tmp_path: Path) -> None:
    text = (ROOT / "docs/operations.md").read_text()
    (lines,) = re.findall(r"```\n([^`]*?tickTime=.*?)```", text, re.DOTALL)
    assert "`" not in re.sub("`myid`", "", lines)
    with LocalEnsemble(tmp_path, 1) as ensemble:
        (server,) = ensemble.servers
        server.kill()
        config = tmp_path / "1" / "zoo.cfg"
        kept = [one for one in config.read_text().splitlines() if "=" in one]
        given = re.sub(r"zk\d", "127.0.0.1", lines).replace("/var/lib/zookeeper", str(tmp_path))
        ours = [one for one in given.splitlines() if not one.startswith(("clientPort", "server"))]
        whole = [*kept, *ours, *(one for one in given.splitlines() if one.startswith("server.1="))]
        config.write_text("\n".join(whole) + "\n")
        (tmp_path / "myid").write_text("1\n")
        server.start()
        server.wait()


def test_a_service_starts_as_the_document_says(tmp_path: Path) -> None:
    text = (ROOT / "docs/operations.md").read_text()
    (unit,) = re.findall(r"```ini\n(\[Unit\].*?)```", text, re.DOTALL)
    (peer,) = re.findall(r"```toml\n(\[cluster\]\nname.*?)```", text, re.DOTALL)
    (tmp_path / "peer.toml").write_text(peer)
    checked = run("paramserver", "config", "check", "--config", "peer.toml", cwd=tmp_path)
    assert (checked.returncode, checked.stderr) == (0, "valid\n")
    (line,) = re.findall(r"^ExecStart=/opt/paramserver/bin/%i (.*)$", unit, re.MULTILINE)
    for module, role in [("paramserver", "shard"), ("nodes", "worker")]:
        words = line.replace("%l-%i", "b-1").replace("/etc/paramserver/peer.toml", "own.toml")
        own = tmp_path / "own.toml"
        own.write_text('[cluster]\nname = "lab"\n[cluster.zookeeper]\naddress = "127.0.0.1:1"\n')
        quick = ("--set", "cluster.timeout=0.5", "--set", "device.select=numpy")
        done = run(module, *words.split(), *quick, cwd=tmp_path)
        assert done.returncode == 3, role
        assert "ZooKeeper 127.0.0.1:1" in done.stderr
    if shutil.which("systemd-analyze") is None:
        pytest.skip("NO SYSTEMD-ANALYZE: the unit file itself was not checked")
    for name in ("paramserver", "node"):
        service = tmp_path / f"paramserver@{name}.service"
        program = tmp_path / "bin" / name
        program.parent.mkdir(exist_ok=True)
        program.write_text("#!/bin/sh\n")
        program.chmod(0o755)
        service.write_text(unit.replace("/opt/paramserver", str(tmp_path)))
        done = subprocess.run(
            ["systemd-analyze", "verify", "--man=no", str(service)],
            capture_output=True,
            text=True,
            check=False,
        )
        assert (done.returncode, done.stderr) == (0, "")
