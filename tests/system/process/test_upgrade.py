"""Runs and tables of an earlier version go on with this one.

The long tests run that version's code. ``UPGRADE_FROM`` names it, as a Git revision or as a checkout
with its own ``.venv``. The default is the last commit that has changed ``tests/releases``.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from paramserver.checkpoint.storage.identity import init_storage
from paramserver.rpc.wire.frames import PROTOCOL
from tests.harness.durable import TIMEOUT, Shards
from tests.harness.process import ROOT, THROTTLE_PATH, Hold, Running
from tests.harness.releases import FIXTURES, assert_expected, copy_case
from tests.harness.releases.cases import CASES, NEED_TORCH
from tests.harness.releases.runs import NUMPY, write_inputs

PACKAGES = ("paramserver", "nodes", "kernels")
# tests/unit/test_releases.py reads the files of the other cases too.
IN_CI = {
    "0.1.0": ("dense", "sparse", "script", "tables"),
    "19f275f4c": ("dense", "diloco", "tables", "detached"),
    "b9668e58": ("hogwild", "search"),
    "0b32e4d22": ("tensors",),
}


def marks(release: str, name: str) -> list[pytest.MarkDecorator]:
    return [] if name in IN_CI.get(release, ()) else [pytest.mark.long]


@pytest.mark.parametrize(
    ("release", "name"),
    [
        pytest.param(release, name, marks=marks(release, name))
        for release, name in FIXTURES
        if CASES[name].resume and name not in NEED_TORCH
    ],
)
def test_files_of_a_release_continue_as_they_did(tmp_path: Path, release: str, name: str) -> None:
    home = copy_case(release, name, tmp_path)
    assert_expected(home, "resume", CASES[name].resume(home))


def start(code: Path, home: Path, module: str, *arguments: str, **env: str) -> Running:
    """Start a module with the packages in the folder ``code``, and in its environment if it has one."""
    path = os.pathsep.join([THROTTLE_PATH, str(code), str(code / "kernels")])
    own = code / ".venv/bin/python"
    python = str(own) if own.exists() else sys.executable
    return Running(module, *arguments, cwd=home, python=python, PYTHONPATH=path, **NUMPY, **env)


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, timeout=TIMEOUT)


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The code of the earlier version."""
    source = os.environ.get("UPGRADE_FROM")
    if source and Path(source).is_dir():
        return Path(source).absolute()
    if not (ROOT / ".git").exists():
        pytest.skip("the Git history is missing")
    revision = source or git("log", "-1", "--format=%H", "tests/releases").decode().strip()
    code = tmp_path_factory.mktemp("old")
    subprocess.run(["tar", "-xC", code], input=git("archive", revision, *PACKAGES), check=True)
    return code


LATER_CHANGES = [
    ("paramserver/rpc/wire/frames.py", f"\nPROTOCOL = {PROTOCOL}", " + 1"),
    ("paramserver/cluster/map.py", "    founded: bool = False\n", "    added: int = 7\n"),
    ("paramserver/cluster/map_entries.py", "    spec: TableSpec\n", "    added: int = 7\n"),
    ("paramserver/config/spec/table.py", "    shapes: Any = None\n", "    added: int = 7\n"),
    ("paramserver/checkpoint/manifest.py", '"paramserver-checkpoint", version=', "1 + "),
]
"""A file, a text in it, and what to insert after that text."""


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """This code as a later release, with another protocol, and new fields in the map and a table."""
    code = tmp_path_factory.mktemp("new")
    for package in PACKAGES:
        shutil.copytree(ROOT / package, code / package)
    for name, place, addition in LATER_CHANGES:
        before, after = (code / name).read_text().split(place)
        (code / name).write_text(before + place + addition + after)
    return code


CLIENT = """
import sys, numpy as np, paramserver

with paramserver.connect_sync(sys.argv[1], timeout=60) as client:
    sgd = paramserver.Optimizer(learning_rate=1.0)
    table = client.create_table("dense", np.zeros(1 << 19), optimizer=sgd, exist_ok=True)
    table.push(-np.ones(1 << 19))
    assert (table.pull() == int(sys.argv[2])).all()
"""


@pytest.mark.long
def test_tables_outlive_an_upgrade_and_another_release_is_refused(
    tmp_path: Path, old: Path, new: Path, zookeeper: str
) -> None:
    init_storage(tmp_path / "storage")
    (tmp_path / "client.py").write_text(CLIENT)
    shard = (
        "paramserver",
        "start",
        f"--zookeeper={zookeeper}/upgrade",
        "--set=cluster.storage=storage",
    )

    @contextmanager
    def cluster(code: Path) -> Iterator[str]:
        with start(code, tmp_path, *shard) as first, start(code, tmp_path, *shard) as second:
            running = Shards([first, second])
            yield running.address
            running.stop(signal.SIGTERM)

    for pushes, (code, other) in enumerate([(old, new), (new, old)], 1):
        with cluster(code) as address:
            with start(code, tmp_path, "client", address, str(pushes)) as client:
                assert client.process.wait(2 * TIMEOUT) == 0, client.stderr
            for command, exit_code in [(("client", address), 1), (shard, 3)]:
                with start(other, tmp_path, *command) as refused:
                    assert refused.process.wait(TIMEOUT) == exit_code, refused.stderr
                    assert f" {PROTOCOL + 1}" in refused.stderr
                    assert "release" in refused.stderr


@pytest.mark.long
def test_a_stopped_run_resumes_to_the_model_of_an_undisturbed_one(
    tmp_path: Path, old: Path, new: Path
) -> None:
    write_inputs(tmp_path, "dense")
    train = ("paramserver", "train", "recipe.toml", "--epochs=100", "--peers=2", "--json")
    hold = Hold(tmp_path, gradients=20)
    events = tmp_path / "out/events.jsonl"
    with start(old, tmp_path, *train, "--output=out", **hold.env) as running:
        running.wait_until(lambda: events.exists() and '"kind":"validation"' in events.read_text())
        running.signal(signal.SIGTERM)
        stopped = running.finish()[1]
    assert stopped["status"] == "stopped"
    assert 0 < stopped["epochs"] < 100
    resume = ("paramserver", "train", "--resume=out", "--json")
    for code, arguments in [(new, resume), (old, (*train, "--output=undisturbed"))]:
        with start(code, tmp_path, *arguments) as running:
            assert running.finish()[0] == 0, running.stderr
    found, expected = (
        load_file(tmp_path / run / "model.safetensors") for run in ("out", "undisturbed")
    )
    np.testing.assert_equal(found, expected)  # the files differ in the version of their format
    with start(old, tmp_path, *resume) as downgraded:
        exit_code, result = downgraded.finish()
    assert (exit_code, "has the format" in result["error"]) == (2, True)
