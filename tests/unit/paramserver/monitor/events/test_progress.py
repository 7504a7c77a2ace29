"""Progress output: lines of at most 80 columns, and a progress bar that fits its terminal."""

from __future__ import annotations

import contextlib
import io
import os
import sys
from collections.abc import Iterator

import pytest
from rich.console import Console

from paramserver.base.wording import echo, redirect_echo, suppress_echo
from paramserver.monitor.events.plain_progress import ProgressMode, with_row_progress
from paramserver.monitor.events.progress_bar import TerminalProgress, _Content
from paramserver.monitor.events.progress_lines import (
    ProgressLines,
    open_progress,
)
from paramserver.training.events import EventStream
from paramserver.training.result import Result
from tests.harness.run_states import FakeClock, epoch_end, notice, state, validation_end


def printer() -> tuple[EventStream, list[str], FakeClock]:
    """Return a stream into `ProgressLines`, the lines that it prints, and its clock."""
    lines = list[str]()
    clock = FakeClock()
    return EventStream(ProgressLines(lines.append, clock)), lines, clock


def test_a_worker_that_was_shown_as_preparing_is_shown_when_it_joins() -> None:
    stream, lines, _ = printer()
    changes = [("preparing", "slow"), ("joined", "quick"), ("joined", "slow")]
    stream(state(*(notice(kind, f"{name} {kind}", worker=name) for kind, name in changes)))
    assert lines[:2] == ["slow preparing", "slow joined"]


def test_long_epoch_prints_status_lines() -> None:
    stream, lines, clock = printer()
    joined = notice("joined", "worker-1 joined", worker="worker-1")
    journal = [joined, notice("evicted", "worker-1 was evicted")]
    for clock.now, run in (
        (1.0, state()),
        (6.5, state()),
        (7.0, state(steps=1240)),  # too soon
        (12.0, state(consistency="bsp")),
        (12.1, state(*journal)),
        (12.2, state(*journal, notice("phase", "evaluating", phase="evaluate"), phase="evaluate")),
    ):
        stream(run)
    assert lines == [
        "training on 2 workers",
        "epoch 3/30  step 1,234  loss 0.1234  accuracy 0.9721  9,872 examples/s",
        "epoch 3/30  step 1,234  loss 0.1234  accuracy 0.9721  9,872 examples/s",
        "worker-1 was evicted",
        "evaluating",
    ]


def test_epoch_line_waits_for_its_validation() -> None:
    stream, lines, _ = printer()
    stream(state(epoch_end(1, 1.25), phase="validate"))
    assert lines[1:] == []
    for phase in ("validate", "train"):
        stream(state(epoch_end(1, 1.25), validation_end(1), phase=phase))
        assert lines[1:] == [
            "epoch 1/30  loss 1.0000  accuracy 0.9000  val_loss 0.5000  val_accuracy 0.8000  1.2 s"
        ]


def test_epoch_line_has_only_the_reported_metrics() -> None:
    stream, lines, _ = printer()
    stream(state(epoch_end(1, 1.25, metrics={"loss": 1.0})))
    assert lines[1:] == ["epoch 1/30  step 45  loss 1.0000  1.2 s"]


@pytest.mark.parametrize("evaluates", [False, True])
def test_short_epochs_are_rate_limited_but_the_last_is_printed(evaluates: bool) -> None:
    stream, lines, clock = printer()
    journal = [epoch_end(epoch, total_epochs=302) for epoch in range(1, 303)]
    for poll in range(1, 31):  # ten polls per second, ten epochs each
        clock.now = poll / 10
        stream(state(*journal[: 10 * poll]))
    if evaluates:
        stream(state(*journal, notice("phase", "", phase="evaluate"), phase="evaluate"))
    else:
        stream(state(*journal))
        stream.end(Result("x", "x"))
    epochs = [line.split()[1] for line in lines if line.startswith("epoch")]
    assert epochs == ["10/302", "60/302", "110/302", "160/302", "210/302", "260/302", "302/302"]


def test_epochs_that_ended_during_an_outage_are_printed() -> None:
    stream, lines, clock = printer()
    stream(state(epoch_end(1)))
    clock.now = 16.0
    stream(state(*map(epoch_end, (1, 2, 3, 4))))
    assert [line.split()[1] for line in lines[1:]] == ["1/30", "2/30", "3/30", "4/30"]


def test_row_progress_estimates_the_remaining_time(capsys: pytest.CaptureFixture[str]) -> None:
    batches = [10_000] * 4
    times = iter([100.0, 104.0, 108.0, 112.0, 116.0])
    assert [*with_row_progress(batches, 40_000, int, times.__next__)] == batches
    assert capsys.readouterr().err == "20,000 of 40,000 rows done, about 8 s left\n"


@pytest.mark.parametrize("steps", [1, 10**6, 10**9])
def test_status_line_omits_fields_that_do_not_fit(steps: int) -> None:
    stream, lines, clock = printer()
    for clock.now in (0.0, 10.0):
        stream(state(steps=steps, samples_per_second=1e7, epochs=10**6 - 1, total_epochs=10**6))
    assert len(lines[1]) <= 80
    assert lines[1].startswith("epoch 1000000/1000000  ")
    assert "loss 0.1234" in lines[1]


def render(content: _Content, width: int) -> list[str]:
    console = Console(
        file=io.StringIO(),
        width=width,
        height=24,
        force_terminal=True,
        color_system=None,
        legacy_windows=False,
    )
    console.print(content)
    return console.file.getvalue().splitlines()  # type: ignore[attr-defined, no-any-return]


def test_the_time_left_ignores_the_speed_before_a_resume() -> None:
    display = TerminalProgress()
    for examples, seconds in ((5000, 500.0), (6000, 501.0)):
        speed = {"examples": examples, "seconds": seconds, "samples_per_second": examples / seconds}
        display({"kind": "progress", "run": state(total_examples=10_000, **speed)})
    assert render(display._content, 80)[0].rstrip().endswith("0:04 left")


def test_epoch_lines_leave_the_last_message_in_sight_of_a_terminal(
    capsys: pytest.CaptureFixture[str],
) -> None:
    clock = FakeClock()
    journal = [notice("evicted", "worker-1 was evicted")]
    with TerminalProgress(clock) as display:
        stream = EventStream(display)

        def train(epochs: range) -> str:
            """Finish two epochs per second, and return what is then drawn at the bottom."""
            for epoch in epochs:
                clock.now = epoch / 2
                journal.append(epoch_end(epoch))
                stream(state(*journal))
            return "\n".join(render(display._content, 80))

        stream(state())
        assert "was evicted" not in train(range(1, 61))
        lines = capsys.readouterr().err.splitlines()
        assert lines[0] == "worker-1 was evicted"
        assert len(lines) == 7
        assert "last message, in epoch 3/30: worker-1 was evicted" in train(range(61, 301))
        echo("shard-1 restarted")
        assert "last message" not in train(range(301, 311))


def test_the_status_page_stays_in_view_until_the_run_ends() -> None:
    display = TerminalProgress()
    display.show_page("http://a:1/")
    display({"kind": "progress", "run": state()})
    assert render(display._content, 80)[-1] == "  status page: http://a:1/"
    display({"kind": "end", "result": Result("run", "", status="done")})
    assert "status page" not in "".join(render(display._content, 80))


def test_a_slow_run_does_not_show_a_speed_of_zero() -> None:
    content = _Content()
    content.run = state(samples_per_second=0.416)
    assert "  0.42 examples/s" in render(content, 120)[1]


def test_bar_fits_and_fills_the_width() -> None:
    content = _Content()
    content.run = state(
        evicted={"worker-2": "gone", "drained": "shutdown"},
        eviction_causes={"worker-2": "failed", "drained": "left"},
    )
    narrow = render(content, 80)
    wide = render(content, 120)
    assert narrow[0].startswith("  epoch 3/30  ━━")
    assert narrow[0].rstrip().endswith("  6%  step 1,234  0:56 left")
    assert narrow[1:] == [
        "  loss 0.1234  accuracy 0.9721  9,872 examples/s  staleness 1.3",
        "  2 workers, evicted worker-2",
    ]
    assert wide[1:] == [
        "  loss 0.1234  accuracy 0.9721  9,872 examples/s  staleness 1.3  lr 0.05  "
        "2 workers, evicted worker-2"
    ]
    assert len(wide[0]) == len(narrow[0]) + 40
    for width in range(1, 130):
        assert all(len(line) <= width for line in render(content, width)), width


def test_bar_leaves_out_an_unknown_learning_rate() -> None:
    content = _Content()
    content.run = state(learning_rate=0.0)
    assert "lr " not in "".join(render(content, 120))


def test_bar_counts_its_rows_after_a_resize() -> None:
    content = _Content()
    content.run = state()
    lines = render(content, 120)
    assert content.rows(None) == len(lines) == 2
    assert content.rows(120) == 2
    assert content.rows(60) == sum(-(-len(line) // 60) for line in lines) == 4


@pytest.mark.parametrize(
    ("status", "text"),
    [("done", "  done  ━"), ("stopped", "  stopped in epoch 3/30  ━"), ("failed", "  failed in")],
)
def test_final_frame_shows_the_status(status: str, text: str) -> None:
    content = _Content()
    content.run = state()
    content.result = Result("digits-1", "digits", status=status, seconds=3723.4)
    first = render(content, 80)[0]
    assert first.startswith(text)
    assert first.rstrip().endswith("step 1,234  1:02:03")


def test_bar_shows_every_metric() -> None:
    content = _Content()
    content.run = state(metrics={"loss": 0.25, "perplexity": 1.284})
    assert "  loss 0.2500  perplexity 1.2840  " in render(content, 120)[1]


@contextlib.contextmanager
def terminal(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make stderr a terminal."""
    master, slave = os.openpty()
    with os.fdopen(slave, "w") as stderr, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stderr)
        patch.setenv("TERM", "xterm")
        yield
    os.close(master)


def test_bar_needs_an_interactive_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_only_one_bar_is_active(monkeypatch: pytest.MonkeyPatch) -> None:
    with terminal(monkeypatch):
        with open_progress(ProgressMode.AUTO) as first:
            assert type(first) is TerminalProgress
            assert type(open_progress(ProgressMode.AUTO)) is ProgressLines
        assert type(open_progress(ProgressMode.AUTO)) is TerminalProgress


def test_echo_can_be_redirected(capsys: pytest.CaptureFixture[str]) -> None:
    captured: list[str] = []
    with redirect_echo(captured.append):
        echo("one")
        with suppress_echo():
            echo("two")
        with suppress_echo(False):
            echo("three")
    echo("four")
    assert captured == ["one", "three"]
    assert capsys.readouterr().err == "four\n"
