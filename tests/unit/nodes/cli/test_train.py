"""The summary that `paramserver train` prints at the end of a run."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodes.cli.foreground import _print_result, foreground
from paramserver.errors import TryAgain
from paramserver.monitor import ProgressMode
from paramserver.scheduler import TimeDocument
from paramserver.training.result import Result


def test_summary_omits_missing_values(capsys: pytest.CaptureFixture[str]) -> None:
    _print_result(Result("a", "digits", "stopped"))
    assert capsys.readouterr().out == "stopped before the first step\n"
    result = Result("a", "digits", "stopped", epochs=1, steps=9, seconds=2.0, samples_per_second=70)
    _print_result(result)
    assert capsys.readouterr().out == (
        "stopped after 1 epoch, 9 steps\n2.0 s of training, 70 examples/s\n"
    )
    result.loss = 0.5
    result.peers = 3
    result.device = "numpy"
    seconds: TimeDocument = {"compute": 0.3, "network": 0.62, "waiting": 0.08}
    result.time_breakdown = {"total": seconds, "workers": {"a": seconds, "b": seconds}}
    result.time_breakdown["workers"]["idle"] = {"compute": 0.0, "network": 0.1, "waiting": 0.9}
    result.seconds = 62.0
    _print_result(result)
    assert capsys.readouterr().out == (
        "stopped after 1 epoch, 9 steps, training loss 0.5000\n"
        "62.0 s of training, 70 examples/s on 2 workers (numpy)\n"
        "the workers' time: 30 % compute, 62 % network, 8 % waiting\n"
    )
    result.spares = {"b": "it is slow"}
    _print_result(result)
    assert capsys.readouterr().out.endswith(
        "1 worker + 1 spare (numpy)\nset aside: b (it is slow)\n"
    )


def test_model_from_an_earlier_attempt_is_labeled(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    model = tmp_path / "model.safetensors"
    result = Result("a", "digits", "failed", steps=1, output=str(tmp_path))
    lines = []
    for own in (None, str(model)):
        for _ in range(2):
            result.model_file = own
            _print_result(result)
            lines.append(capsys.readouterr().out.splitlines()[-1])
            model.touch()
    assert lines == [
        f"no model; output: {tmp_path}",
        f"no new model; {model} is from an earlier attempt",
        f"model: {model}",
        f"model: {model}",
    ]


def test_stopped_run_says_once_how_to_resume(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    result = Result("a", "digits", "stopped", steps=1, output=str(tmp_path), resume="go on")
    with (
        pytest.raises(TryAgain, match="resume with `go on`"),
        foreground(result, json_=False, progress=ProgressMode.LINES),
    ):
        pass
    assert "go on" not in capsys.readouterr().out


def test_summary_names_an_idle_gpu(capsys: pytest.CaptureFixture[str]) -> None:
    _print_result(Result("a", "train.py", "done", idle_gpus={"b": "b computes on the CPU"}))
    assert "warning: b computes on the CPU\n" in capsys.readouterr().out


def test_summary_names_workers_that_were_lost_for_long(capsys: pytest.CaptureFixture[str]) -> None:
    _print_result(Result("a", "train.py", "done", steps=60, missed_steps={"b": 59, "c": 14}))
    _, _, warning = capsys.readouterr().out.splitlines()
    assert warning == "warning: b was lost for about 59 of the 60 steps"
