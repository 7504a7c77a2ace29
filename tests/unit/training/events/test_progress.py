"""What is shown of a run: lines of 80 columns, and frames that fit their terminal."""

from __future__ import annotations

import contextlib
import io
import os
import sys
from collections.abc import Iterator

import pytest
from rich.console import Console

from paramserver.base.wording import echo, redirect_echo, suppress_echo
from paramserver.training.events.progress_bar import TerminalProgress, _Content
from paramserver.training.events.progress_lines import (
    ProgressLines,
    ProgressMode,
    RowProgress,
    open_progress,
)
from paramserver.training.result import Result
from tests.harness.run_states import state


def test_a_long_epoch_gets_lines_too() -> None:
    lines: list[str] = []
    clock = iter([0.0, 1.0, 6.5, 7.0, 12.0, 12.1])
    progress = ProgressLines(lines.append, lambda: next(clock))
    progress(state())  # too soon
    progress(state())
    progress(state(steps=1240))  # too soon
    progress(state(consistency="bsp", dropped={"worker-1": "its connection ended"}))
    progress(state(phase="evaluate"))
    assert lines == [
        "training on 2 workers",
        "epoch 3/30  step 1,234  loss 0.1234  accuracy 0.9721  9,872/s  2 workers",
        "lost worker-1: its connection ended",
        "epoch 3/30  step 1,234  loss 0.1234  accuracy 0.9721  9,872/s  2 workers",
        "evaluating on the test data",
    ]


def test_a_long_evaluation_says_how_far_it_is() -> None:
    progress = RowProgress(40_000, 100.0)
    found = [progress.news(10_000 * quarter, 100.0 + 4.0 * quarter) for quarter in range(1, 5)]
    assert found == [None, "20,000 of 40,000 rows done, about 8 s left", None, None]


def test_what_becomes_of_a_worker_is_told_once() -> None:
    lines: list[str] = []
    progress = ProgressLines(lines.append, lambda: 0.0)
    for changes in (
        {"late": {"worker-1": "no work for 10.1 s"}},
        {"late": {"worker-1": "no work for 12.9 s"}},
        {},
        {"dropped": {"worker-0": "not heard of for 7.0 s"}},
        {"back": {"worker-0": "not heard of for 7.0 s"}},
        {"back": {"worker-0": "not heard of for 7.0 s"}},
        {"back": {"worker-0": "not heard of for 7.1 s"}},  # it was away between two looks
        {"dropped": {"worker-0": "not heard of for 7.1 s"}},
        {"dropped": {"worker-0": "not heard of for 7.1 s"}},
    ):
        progress(state(**changes))
    assert [line for line in lines if not line.startswith(("epoch", "training"))] == [
        "late worker-1: no work for 10.1 s",
        "worker-1 is back",
        "lost worker-0: not heard of for 7.0 s",
        "worker-0 is back",
        "lost worker-0: not heard of for 7.1 s",
        "worker-0 is back",
        "lost worker-0: not heard of for 7.1 s",
    ]


@pytest.mark.parametrize("steps", [1, 10**6, 10**9])
def test_a_line_leaves_out_what_does_not_fit(steps: int) -> None:
    lines: list[str] = []
    clock = iter([0.0, 0.0, 10.0])
    progress = ProgressLines(lines.append, lambda: next(clock))
    for _ in range(2):
        progress(state(steps=steps, samples_per_second=1e7, epochs=10**6 - 1, total_epochs=10**6))
    assert len(lines[1]) <= 80
    assert lines[1].startswith("epoch 1000000/1000000  ")
    assert "loss 0.1234" in lines[1]


def drawn(content: _Content, width: int) -> list[str]:
    console = Console(
        file=io.StringIO(),
        width=width,
        force_terminal=True,
        color_system=None,
        legacy_windows=False,
    )
    console.print(content)
    return console.file.getvalue().splitlines()  # type: ignore[attr-defined, no-any-return]


def test_what_is_drawn_fits_and_uses_the_width() -> None:
    content = _Content()
    content.state = state(dropped={"worker-2": "gone"})
    narrow, wide = drawn(content, 80), drawn(content, 120)
    assert narrow[0].startswith("  epoch 3/30  ━━")
    assert narrow[0].rstrip().endswith("  6%  step 1,234  0:56 left")
    assert narrow[1:] == [
        "  loss 0.1234  accuracy 0.9721  9,872 examples/s  staleness 1.3",
        "  2 workers, lost worker-2",
    ]
    assert wide[1:] == [
        "  loss 0.1234  accuracy 0.9721  9,872 examples/s  staleness 1.3  rate 0.05  "
        "2 workers, lost worker-2"
    ]
    assert len(wide[0]) == len(narrow[0]) + 40
    for width in range(1, 130):
        assert all(len(line) <= width for line in drawn(content, width)), width


def test_what_is_drawn_knows_how_many_rows_it_takes_in_a_narrower_terminal() -> None:
    content = _Content()
    content.state = state()
    lines = drawn(content, 120)
    assert content.rows(None) == len(lines) == 2
    assert content.rows(120) == 2
    assert content.rows(60) == sum(-(-len(line) // 60) for line in lines) == 4


@pytest.mark.parametrize(
    ("status", "text"),
    [("done", "  done  ━"), ("stopped", "  stopped in epoch 3/30  ━"), ("failed", "  failed in")],
)
def test_the_last_drawing_says_how_it_ended(status: str, text: str) -> None:
    content = _Content()
    content.state = state()
    content.result = Result("digits-1", "digits", status=status, seconds=3723.4)
    first = drawn(content, 80)[0]
    assert first.startswith(text)
    assert first.rstrip().endswith("step 1,234  1:02:03")


def test_bar_shows_every_metric() -> None:
    content = _Content()
    content.state = state(metrics={"loss": 0.25, "perplexity": 1.284})
    assert "  loss 0.2500  perplexity 1.2840  " in drawn(content, 120)[1]


@contextlib.contextmanager
def terminal(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make stderr a terminal."""
    ours, theirs = os.openpty()
    with os.fdopen(theirs, "w") as stderr, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stderr)
        patch.setenv("TERM", "xterm")
        yield
    os.close(ours)


def test_progress_is_drawn_in_terminals_that_can(monkeypatch: pytest.MonkeyPatch) -> None:
    with terminal(monkeypatch):
        assert type(open_progress(ProgressMode.AUTO)) is TerminalProgress
        assert type(open_progress(ProgressMode.LINES)) is ProgressLines
        monkeypatch.setenv("TERM", "dumb")
        assert type(open_progress(ProgressMode.AUTO)) is ProgressLines
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    assert type(open_progress(ProgressMode.AUTO)) is ProgressLines
    monkeypatch.setattr(sys, "stderr", None)
    assert type(open_progress(ProgressMode.AUTO)) is ProgressLines


def test_one_display_at_a_time_draws(monkeypatch: pytest.MonkeyPatch) -> None:
    with terminal(monkeypatch):
        with open_progress(ProgressMode.AUTO) as first:
            assert type(first) is TerminalProgress
            assert type(open_progress(ProgressMode.AUTO)) is ProgressLines
        assert type(open_progress(ProgressMode.AUTO)) is TerminalProgress


def test_what_is_said_can_be_led_elsewhere(capsys: pytest.CaptureFixture[str]) -> None:
    heard: list[str] = []
    with redirect_echo(heard.append):
        echo("one")
        with suppress_echo():
            echo("two")
        with suppress_echo(False):
            echo("three")
    echo("four")
    assert heard == ["one", "three"]
    assert capsys.readouterr().err == "four\n"
