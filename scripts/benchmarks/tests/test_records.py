"""Recorded results, and the tables that are generated from them."""

import io
import subprocess
from pathlib import Path

import pytest

from paramserver.errors import UserError
from scripts.benchmarks import cli
from scripts.benchmarks.documents import BLOCK, DOCUMENTS, fill_tables
from scripts.benchmarks.harness.records import (
    RESULTS,
    ROOT,
    Recorder,
    measured_commit,
    read_records,
)
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / RESULTS).mkdir(parents=True)
    row = '"wire pull" = ["a pull", "a socket"]\n'
    (tmp_path / RESULTS / "tables.toml").write_text(f"[summary]\n{row}[full]\n{row}")
    return tmp_path


def record(root: Path, cpu: str, ratio: float, rounds: int, *caveats: str) -> None:
    reporter = Reporter(io.StringIO(), as_json=False, patterns=["pull"])
    with reporter.open("wire", "", Recorder(root, cpu, 2, "0123abcd", caveats)):
        reporter.add_costs(Case("pull", "s"), [1.0] * rounds, [ratio] * rounds)


def table(root: Path, name: str) -> str:
    return fill_tables(root, f"<!-- results {name} -->\n<!-- end of results -->")


@pytest.mark.parametrize("document", DOCUMENTS)
def test_committed_tables_are_current(document: str) -> None:
    text = (ROOT / document).read_text()
    assert BLOCK.search(text)
    assert fill_tables(ROOT, text) == text, "run scripts/bench --update-docs"


def test_newer_result_replaces_that_of_its_cpu_and_cpus_give_a_range(root: Path) -> None:
    assert "| not recorded |" in table(root, "summary")
    record(root, "A", 2.0, rounds=5)
    record(root, "B", 1.25, rounds=3)
    record(root, "A", 0.5, rounds=3)
    assert "| 0.50 to 1.25 | A, B |" in table(root, "summary")
    assert {each.case for each in read_records(root, "wire")} == {"pull"}, "no partial mean"


def test_single_round_is_only_in_the_full_table(root: Path) -> None:
    record(root, "A", 0.5, rounds=3)
    record(root, "B", 2.0, rounds=1)
    assert "| 0.50 | A |" in table(root, "summary")
    assert "2.00 (1 s) on B: 1 round, 0123abcd |" in table(root, "full")


def test_summary_shows_caveats(root: Path) -> None:
    record(root, "A", 2.0, 3, "busy machine")
    assert "| 2.00 | A (busy machine) |" in table(root, "summary")


async def test_whole_suite_is_recorded_with_its_mean_and_caveats(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(_: Settings, reporter: Reporter) -> None:
        reporter.add_costs(Case("pull", "s"), [1.0], [2.0])

    monkeypatch.setattr(cli, "MAX_CPU_LOAD", -1.0)
    settings = Settings("cpu", (0,), torch_compile=False)
    reporter = Reporter(io.StringIO(), as_json=False)
    recorder = Recorder(root, "A", 1, "0123abcd")
    await cli.run_suite(Suite("wire", "", (), run), settings, reporter, recorder)
    mean, pull = read_records(root, "wire")
    assert (mean.case, pull.caveats) == ("geomean", ("no torch.compile", "busy machine"))


def test_smoke_test_is_not_recorded() -> None:
    with pytest.raises(UserError, match="--quick"):
        cli.bench(["wire"], quick=True, record=True)


def test_uncommitted_code_is_not_recorded(root: Path) -> None:
    for name in ("code.py", "README.md"):
        (root / name).touch()
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@b", "-c", "commit.gpgsign=false"]
    for command in ("init", "add .", "commit -m first"):
        subprocess.run([*git, *command.split()], cwd=root, check=True, capture_output=True)
    for name in ("README.md", RESULTS / "tables.toml"):
        (root / name).write_text("changed")
    assert len(measured_commit(root)) == 8
    (root / "code.py").write_text("changed")
    with pytest.raises(UserError, match=r"code\.py"):
        measured_commit(root)
