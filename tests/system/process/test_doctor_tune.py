"""`paramserver doctor --tune`: autotuning of the matmul tiling."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path

import pytest

from paramserver.monitor.doctor.checks import tune
from paramserver_kernels.device.discovery import numpy_device
from tests.harness.process import ROOT, run

pytestmark = pytest.mark.usefixtures("no_orphans")


def test_numpy_device_has_nothing_to_tune(tmp_path: Path) -> None:
    done = run("paramserver", "doctor", "--tune", "--device", "numpy", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    assert "nothing to tune on this device" in done.stdout


async def tune_with_fake_probe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last: str
) -> tuple[int, list[list[str]]]:
    """Tune with a probe that reports two shape classes; return the exit code and split lines."""
    (tmp_path / "searches.py").write_text(
        "from paramserver.monitor.doctor.probe_process import ProbeChannel\n"
        "channel = ProbeChannel()\n"
        f"channel.send(device={asdict(numpy_device())!r})\n"
        "channel.send(shape='nn/32x64x64', choice=[48, 2], ratio=1.21)\n"
        "channel.send(shape='tn/32x64x64', choice=None, ratio=1.0)\n"
        f"channel.send({last})\n"
    )
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{ROOT}")
    monkeypatch.setattr(tune, "PROBE_MODULE", "searches")
    printed: list[str] = []
    code = await tune.tune_devices("cpu", printed.append)
    return code, [line.split() for line in printed]


async def test_speedups_and_their_mean_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code, lines = await tune_with_fake_probe(tmp_path, monkeypatch, "end=True")
    assert code == 0
    assert ["nn/32x64x64", "48", "columns", "2", "items", "per", "unit", "1.21"] in lines
    assert "ok 1 of 2 shape classes improved; mean speedup 1.100" in map(" ".join, lines)


async def test_failure_to_cache_results_is_a_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code, lines = await tune_with_fake_probe(tmp_path, monkeypatch, "error='the disk is full'")
    assert code == 3
    assert ["problem", "the", "disk", "is", "full"] in lines
