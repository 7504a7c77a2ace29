"""Recorded results, and the tables and plots that are generated from them."""

import io
import subprocess
from pathlib import Path
from typing import Any

import matplotlib
import pytest

from paramserver.errors import NotReady, UserError
from scripts.benchmarks import cli, plots
from scripts.benchmarks.documents import BLOCK, DOCUMENTS, draw_plots, fill_tables
from scripts.benchmarks.harness.records import (
    RESULTS,
    ROOT,
    Recorder,
    measured_commit,
    published_records,
    read_records,
)
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Timeline
from scripts.benchmarks.harness.suite import Settings, Suite


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / RESULTS).mkdir(parents=True)
    rows = '"wire pull" = ["a pull", "a socket"]\n"wire push" = ["a push", "a socket"]\n'
    (tmp_path / RESULTS / "tables.toml").write_text(f"[summary]\n{rows}[full]\n{rows}")
    return tmp_path


def record(
    root: Path,
    case: str,
    rounds: int = 5,
    cpu: str = "A",
    commit: str = "0123abcd",
    **metadata: Any,
) -> None:
    reporter = Reporter(io.StringIO(), as_json=False)
    with reporter.open("wire", "", Recorder(root, cpu, 2, commit)):
        reporter.add_costs(Case(case, "s"), [1.0] * rounds, [2.0] * rounds, **metadata)


def table(root: Path, name: str) -> str:
    return fill_tables(root, f"<!-- results {name} -->\n<!-- end of results -->")


@pytest.mark.parametrize("document", DOCUMENTS)
def test_committed_tables_are_current(document: str) -> None:
    text = (ROOT / document).read_text()
    assert BLOCK.search(text)
    assert fill_tables(ROOT, text) == text, "run scripts/bench --update-docs"


def test_committed_results_are_complete() -> None:
    suites = [path.stem for path in (ROOT / RESULTS).glob("*.jsonl")]
    stored = {f"{suite} {each.case}" for suite in suites for each in read_records(ROOT, suite)}
    assert stored == published_records(ROOT).keys(), "delete the results that no table lists"


def test_committed_plots_are_current() -> None:
    for path, svg in draw_plots(ROOT).items():
        if f"Matplotlib v{matplotlib.__version__}," not in path.read_text():
            pytest.skip("another version of Matplotlib has drawn the plots")
        assert path.read_text() == svg, "run scripts/bench --update-docs"


@pytest.mark.parametrize(
    ("push", "message"),
    [
        ({"case": "another"}, "wire push has no result"),
        ({"case": "push", "rounds": 4}, "wire push has no result of 5 rounds"),
        ({"case": "push", "commit": "4567abcd"}, "wire are of several commits"),
        ({"case": "push", "cpu": "B"}, "several machines"),
    ],
)
def test_only_a_whole_recording_is_published(
    root: Path, push: dict[str, Any], message: str
) -> None:
    record(root, "pull")
    record(root, **push)
    with pytest.raises(UserError, match=message):
        table(root, "full")
    record(root, "push", rounds=7)
    assert "| a push<br>`wire push` | a socket | 1 | 2 | s | 2.00 | 0 % |" in table(root, "full")
    assert "at least 5 rounds" in table(root, "conditions")


def test_each_suite_states_its_own_commit_rounds_and_machine(root: Path) -> None:
    rows = '"wire pull" = ["a pull", "a socket"]\n"paced 4-hosts/mean" = ["a run", "one host"]\n'
    (root / RESULTS / "tables.toml").write_text(f"[full]\n{rows}")
    record(root, "pull")
    reporter = Reporter(io.StringIO(), as_json=False)
    with reporter.open("paced", "", Recorder(root, "B", 4, "4567abcd")):
        reporter.add_costs(Case("4-hosts/mean", "s"), [1.0] * 3, [2.0] * 3)
    conditions = table(root, "conditions")
    assert (
        "`paced 4-hosts`: commit 4567abcd, medians of at least 3 rounds, on 4 cores (B)"
        in conditions
    )
    assert "`wire`: commit 0123abcd, medians of at least 5 rounds, on 2 cores (A)" in conditions


def test_a_long_suite_is_recorded_in_series(root: Path) -> None:
    cases = "4-hosts/mean", "8-hosts/mean", "ddp/8-hosts/mean"
    rows = "".join(f'"paced {case}" = ["a run", "one host"]\n' for case in cases)
    (root / RESULTS / "tables.toml").write_text(f"[full]\n{rows}")

    def record_part(pattern: str, commit: str) -> None:
        recorder = Recorder(root, "A", 2, commit, patterns=[pattern])
        reporter = Reporter(io.StringIO(), as_json=False)
        with reporter.open("paced", "", recorder):
            for case in recorder.missing_cases("paced"):
                reporter.add_costs(Case(case, "s"), [1.0], [2.0])

    record_part("*", "0123abcd")
    record_part("8-hosts/*", "4567abcd")
    with pytest.raises(UserError, match="paced 8-hosts are of several commits"):
        table(root, "full")
    record_part("ddp/*", "4567abcd")
    assert "| 2.00 | one round |" in table(root, "full")
    assert "`paced 4-hosts`: commit 0123abcd, one round" in table(root, "conditions")
    assert "`paced 8-hosts`: commit 4567abcd, one round" in table(root, "conditions")


def test_recording_continues_with_the_missing_rows(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cases = [Case("pull", "s"), Case("unpublished", "s")]
    measured = []

    async def run(_: Settings, reporter: Reporter) -> None:
        for case in filter(reporter.selects, cases):
            measured.append(case.name)
            reporter.add_costs(case, [1.0] * 5, [2.0] * 5)

    def record_wire() -> None:
        recorder = Recorder(root, "A", 2, "0123abcd")
        cli.record_suites(["wire"], Settings("cpu", (0,)), recorder, as_json=True)

    monkeypatch.setitem(cli.SUITES, "wire", Suite("wire", "", (), run))
    monkeypatch.setattr(cli, "MAX_CPU_LOAD", -1.0)
    monkeypatch.setattr(cli.Signals, "install", lambda _: None)
    record(root, "pull", commit="4567abcd")
    with pytest.raises(NotReady, match="not measured: wire push"):
        record_wire()
    cases.append(Case("push", "s"))
    record_wire()
    record_wire()
    assert measured == ["pull", "push"]
    assert "| a pull | a socket | 2.00 (busy machine) |" in table(root, "summary")


def test_a_ratio_that_does_not_repeat_is_shown_as_a_range(root: Path) -> None:
    recorder = Recorder(root, "A", 2, "0123abcd", repeats=True)
    record(root, "pull")
    with pytest.raises(UserError, match="wire push has no result to repeat"):
        recorder.missing_cases("wire")
    record(root, "push")
    assert recorder.missing_cases("wire") == {"pull", "push"}
    reporter = Reporter(io.StringIO(), as_json=False)
    with reporter.open("wire", "", recorder):
        reporter.add_costs(Case("pull", "s"), [1.0] * 5, [2.2] * 5)
        reporter.add_costs(Case("push", "s"), [1.0] * 5, [1.7] * 5)
    assert not recorder.missing_cases("wire")
    assert "| a pull | a socket | 2.00 |" in table(root, "summary")
    assert "| a push | a socket | 1.70 to 2.00 |" in table(root, "summary")


def test_recorded_timelines_always_give_the_same_plot(root: Path) -> None:
    timelines = (Timeline(kills=[0.0], progress=[(0.0, 0), (1.5, 10)]),)
    record(root, "pull", ours_timelines=timelines, other_timelines=timelines)
    (result,) = read_records(root, "wire")
    assert result.ours_timelines == timelines
    assert plots.progress_through_failures(result) == plots.progress_through_failures(result)


@pytest.mark.parametrize("option", [{"quick": True}, {"rounds": 4}])
def test_partial_run_is_not_recorded(option: dict[str, Any]) -> None:
    with pytest.raises(UserError, match=next(iter(option))):
        cli.bench(["wire"], record=True, **option)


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
