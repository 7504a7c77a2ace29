"""The commands, scripts and configuration files in the documentation work as written."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.harness.documents import code_blocks, readme_commands, readme_output, readme_sections
from tests.harness.process import ROOT, Running, environment, run
from tests.harness.wheels import PACKAGES, Environment, build
from tests.harness.zookeeper.server import LocalEnsemble

pytestmark = pytest.mark.usefixtures("no_orphans")

WHEEL = [pytest.mark.long, pytest.mark.wheel]
also_with_the_wheel = pytest.mark.parametrize(
    "python", ["checkout", pytest.param("wheel", marks=WHEEL)], indirect=True
)
"""Repeats a test of the README's examples for ``scripts/test --wheel``."""


@pytest.fixture(scope="module")
def installed_wheel(tmp_path_factory: pytest.TempPathFactory) -> Environment:
    """An environment with only the built wheel and the newest versions of its dependencies."""
    wheel = build(ROOT, "wheel", tmp_path_factory.mktemp("wheel"))
    installed = Environment(tmp_path_factory.mktemp("venv"), share_dependencies=False)
    installed.pip("install", "--quiet", "--no-compile", wheel, timeout=600)
    for package in PACKAGES:
        assert installed.locate(package, installed.path).is_relative_to(installed.packages)
    return installed


@pytest.fixture
def python(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The interpreter that runs the examples. They find a copy of examples/ in ``tmp_path``."""
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    if getattr(request, "param", "checkout") == "wheel":
        return str(request.getfixturevalue("installed_wheel").program("python"))
    return sys.executable


def activated(python: str) -> dict[str, str]:
    """Return the variables of a shell that sees only the packages of an interpreter's environment."""
    return {"PATH": f"{Path(python).parent}:{os.environ['PATH']}", "PYTHONPATH": ""}


def start_python(python: str, code: str, cwd: Path) -> subprocess.Popen[str]:
    """Run ``code`` in a new interpreter, capturing its stdout."""
    command = [python, "-c", code]
    env = environment(**activated(python))
    return subprocess.Popen(command, cwd=cwd, env=env, stdout=subprocess.PIPE, text=True)


@pytest.mark.parametrize(
    ("python", "document"),
    [
        ("checkout", "README.md"),
        pytest.param("wheel", "README.md", marks=WHEEL),
        *(
            pytest.param("checkout", f"docs/{name}.md", marks=pytest.mark.long)
            for name in (
                "tutorials/first-run",
                "tutorials/fault-tolerance",
                "concepts/consistency",
                "how-to/checkpoints",
                "how-to/data",
                "how-to/new-data",
            )
        ),
    ],
    indirect=["python"],
)
@pytest.mark.timeout(600)
def test_shell_examples(tmp_path: Path, python: str, document: str) -> None:
    done = subprocess.run(
        ["bash", "-e"],
        input="".join(code_blocks(document, "sh")),
        cwd=tmp_path,
        env=environment(**activated(python), PARAMSERVER_TRAIN__EPOCHS="8"),  # for speed
        capture_output=True,
        text=True,
        timeout=290,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    sums = re.findall(r"^([0-9a-f]{64})  ", done.stdout, re.MULTILINE)
    assert len(set(sums)) == len(sums) / 2, "models must be bit-identical on any cluster"
    if document == "README.md":
        accuracies = re.findall(r"^test accuracy ([\d.]+)", done.stdout, re.MULTILINE)
        assert [float(value) > 0.8 for value in accuracies] == [True]


@also_with_the_wheel
def test_the_first_command_of_the_readme_prints_what_it_shows(tmp_path: Path, python: str) -> None:
    def without_figures(text: str) -> str:
        return re.sub(r"\d{8}-\d{6}-\w{4}|\d[\d.,]*", "N", text)

    (command,) = readme_commands("paramserver")
    done = subprocess.run(
        shlex.split(command),
        cwd=tmp_path,
        env=environment(**activated(python)),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert re.search(r"^test accuracy 0\.9", done.stdout, re.MULTILINE)
    for line in readme_output():
        assert without_figures(line) in without_figures(done.stdout)


def test_each_section_of_the_readme_with_commands_has_a_test() -> None:
    assert [heading for heading in readme_sections() if readme_commands(heading)] == [
        "paramserver",  # this file
        "Set up",  # which CI itself follows
        "A cluster",  # test_cluster_guides.py
        "A built-in model",  # this file
        "A script on several machines",  # integration/managers/ssh/test_readme.py
    ]
    assert code_blocks("docs/index.md", "bash")[0].splitlines() == readme_commands("paramserver")


@pytest.mark.parametrize(
    ("document", "example", "added"),
    [
        ("docs/how-to/transformers.md", "finetune_gpt2.py", 2),
        ("docs/how-to/pytorch.md", "pytorch_digits.py", 6),
    ],
)
def test_a_documented_change_is_that_of_an_example(document: str, example: str, added: int) -> None:
    (diff,) = code_blocks(document, "diff")
    assert len(re.findall(r"(?m)^\+", diff)) == added
    script = (ROOT / "examples" / example).read_text()
    for part in diff.split(" ...\n"):
        lines = re.sub(r"(?m)^(-.*\n|.)", "", part)
        assert lines in script or textwrap.indent(lines, "    ") in script


@also_with_the_wheel
def test_readme_training_example(tmp_path: Path, python: str) -> None:
    (call,) = re.findall(r"`(paramserver\.train\(.*?\))`", readme_sections()["A built-in model"])
    code = f"import paramserver; print({call}.accuracy)"
    with start_python(python, code, tmp_path) as script:
        out, _ = script.communicate(timeout=100)
    assert script.returncode == 0
    assert float(out.split()[0]) > 0.8


ROW = re.escape("[7] [[0.5, 1.0]]")


@pytest.mark.parametrize(
    ("python", "document", "block", "instances", "result"),
    [
        ("checkout", "README.md", -1, 2, re.escape("[1. 2. 3.]")),
        ("checkout", "docs/how-to/sparse-tables.md", 1, 1, ROW),
        pytest.param("wheel", "docs/how-to/sparse-tables.md", 1, 1, ROW, marks=WHEEL),
        pytest.param(
            "checkout",
            "docs/how-to/sparse-tables.md",
            0,
            2,
            r"squared error 0\.0\d?",
            marks=pytest.mark.long,
        ),
    ],
    indirect=["python"],
)
def test_client_example(
    tmp_path: Path, python: str, document: str, block: int, instances: int, result: str
) -> None:
    command = "paramserver", "start", "--embedded", "--listen", "127.0.0.1:0"
    with Running(*command, cwd=tmp_path, python=python, **activated(python)) as peer:
        peer.wait_until(lambda: "others join" in peer.stderr)
        (address,) = re.findall(r"--join (\S+);", peer.stderr)
        code = code_blocks(document, "python")[block].replace("127.0.0.1:7000", address)
        for script in [start_python(python, code, tmp_path) for _ in range(instances)]:
            out, _ = script.communicate(timeout=60)
            assert script.returncode == 0
            assert re.fullmatch(result, out.splitlines()[-1])
        peer.process.terminate()
        assert peer.process.wait(60) != 0


@pytest.mark.usefixtures("zookeeper")
def test_zookeeper_configuration_is_valid(tmp_path: Path) -> None:
    text = (ROOT / "docs/how-to/operations.md").read_text()
    (lines,) = re.findall(r"```\n([^`]*?tickTime=.*?)```", text, re.DOTALL)
    assert "`" not in re.sub("`myid`", "", lines)
    with LocalEnsemble(tmp_path, 1) as ensemble:
        (server,) = ensemble.servers
        server.kill()
        config = tmp_path / "1" / "zoo.cfg"
        kept = [line for line in config.read_text().splitlines() if "=" in line]
        given = re.sub(r"zk\d", "127.0.0.1", lines).replace("/var/lib/zookeeper", str(tmp_path))
        ours = [
            line for line in given.splitlines() if not line.startswith(("clientPort", "server"))
        ]
        whole = [
            *kept,
            *ours,
            *(line for line in given.splitlines() if line.startswith("server.1=")),
        ]
        config.write_text("\n".join(whole) + "\n")
        (tmp_path / "myid").write_text("1\n")
        server.start()
        server.wait()


def test_systemd_unit_is_valid(tmp_path: Path) -> None:
    text = (ROOT / "docs/how-to/operations.md").read_text()
    (unit,) = re.findall(r"```ini\n(\[Unit\].*?)```", text, re.DOTALL)
    (peer,) = re.findall(r"```toml\n(\[cluster\]\nname.*?)```", text, re.DOTALL)
    (tmp_path / "peer.toml").write_text(peer + 'secret_file = "secret"\n')
    checked = run("paramserver", "config", "check", "peer.toml", cwd=tmp_path)
    assert (checked.returncode, checked.stderr) == (0, "valid\n")
    assert "/paramserver %i --config /etc/paramserver/cluster.toml --name %l-%i\n" in unit
    if shutil.which("systemd-analyze") is None:
        pytest.skip("NO SYSTEMD-ANALYZE: the unit file itself was not checked")
    for name in ("start", "worker"):
        service = tmp_path / f"paramserver@{name}.service"
        program = tmp_path / "bin" / "paramserver"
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
