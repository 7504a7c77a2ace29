"""A run's output in a Jupyter notebook."""

from __future__ import annotations

import sys

import pytest

from nodes.builtin.api.notebook import reporting, result_as_html
from paramserver.base.wording import echo
from paramserver.training.result import Result


def test_html_shows_metrics_and_curves_and_escapes_text() -> None:
    evil = "<script>alert('x')</script>"
    history = {"epoch": [1, 2], "loss": [1.0, 0.5], "val_loss": [0.5, None]}
    result = Result(evil, evil, status="failed", error=evil, device=evil, output=evil,
                    stopped_because=evil, metrics={"r2": 0.97}, history=history)  # fmt: skip
    html = result_as_html(result)
    assert "<script" not in html
    assert "&lt;script&gt;" in html
    assert "0.9700" in html
    assert html.count("<polyline") == 2
    diverged = Result("x", "x", history={"epoch": [1, 2], "loss": [float("nan")] * 2})
    assert "nan" not in result_as_html(diverged)


def test_notebook_output_goes_to_stdout(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with reporting(progress=True):
        echo("in a terminal")
    monkeypatch.setitem(sys.modules, "ipykernel", sys)
    with reporting(progress=True):
        echo("in a notebook")
    assert capsys.readouterr() == ("in a notebook\n", "in a terminal\n")
    with reporting(progress=False):
        echo("epoch 1")
        echo("warning: a leak")
    assert capsys.readouterr() == ("warning: a leak\n", "")
