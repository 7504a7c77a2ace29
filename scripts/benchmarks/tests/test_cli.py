"""End-to-end tests of ``scripts/bench``: output formats, errors and signals."""

import json
import math
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from scripts.benchmarks import cli
from scripts.benchmarks.suites.ps_lite import rows as ps_lite

pytestmark = pytest.mark.usefixtures("no_orphans")

BENCH = (sys.executable, "-m", "scripts.benchmarks")
FIELDS = {"suite", "case", "ours", "other", "against", "unit", "ratio", "spread"}
SUITES = ", ".join(cli.SUITES)


def bench(*arguments: str, status: int = 0) -> subprocess.CompletedProcess[str]:
    result = subprocess.run([*BENCH, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == status, result.stderr
    return result


def parse_rows(result: subprocess.CompletedProcess[str]) -> list[dict[str, Any]]:
    return [json.loads(line) for line in result.stdout.splitlines()]


def test_json_rows_end_with_geometric_mean() -> None:
    result = bench("optimizers", "--quick", "--json")
    *cases, mean = parse_rows(result)
    assert [row["case"] for row in cases] == ["sgd/64KiB", "momentum/64KiB", "adam/64KiB"]
    extra = {"ours_info", "other_info"}
    for row in cases:
        assert row.keys() == FIELDS | extra
        assert "numpy" in row["other_info"].lower()
        assert (row["suite"], row["against"], row["unit"]) == ("optimizers", "numpy", "GB/s")
        assert row["ratio"] == pytest.approx(row["ours"] / row["other"], rel=1e-3)
    ratios = [row["ratio"] for row in cases]
    assert (mean["suite"], mean["case"]) == ("optimizers", "geomean")
    assert mean["ratio"] == pytest.approx(math.prod(ratios) ** (1 / 3), rel=1e-3)
    assert (mean["worst"], mean["kinds"]["sgd"]) == (min(ratios), ratios[0])
    assert "bench: optimizers: one optimizer update" in result.stderr
    assert "bench: processor: " in result.stderr


@pytest.mark.long
def test_table_is_aligned_and_fits_100_columns() -> None:
    lines = bench("wire", "--quick", "--case=[ap]*/1KiB").stdout.splitlines()
    assert lines[0].startswith("wire: pushes and pulls ")
    assert max(len(line) for line in lines) <= 100
    header = next(line for line in lines if line.startswith("case"))
    assert header.split()[:6] == ["case", "ours", "socket", "unit", "ratio", "spread"]
    for case in ("applied/1KiB", "pull/1KiB"):
        row = next(line for line in lines if line.startswith(case))
        _, ours, other, unit, ratio, *_ = row.replace(",", "").split()
        assert row.index(unit) == header.index("unit")
        # These are times, so the ratio is inverted to keep larger better.
        assert float(ratio) == pytest.approx(float(other) / float(ours), abs=0.006)
    assert [line for line in lines if line.startswith("geomean ")]


def test_unknown_suite_error_lists_suites() -> None:
    result = bench("gemmm", "--json", status=2)
    assert result.stdout == ""
    assert result.stderr == f"bench: unknown suite 'gemmm': use {SUITES} or all\n"


@pytest.mark.long
def test_usage_lists_suites() -> None:
    names = {line.split()[0] for line in bench(status=2).stdout.splitlines()}
    assert names >= {*SUITES.split(", "), "all"}


def test_child_error_is_one_line_naming_the_process() -> None:
    result = bench("optimizers", "--json", "--device", "abacus", status=3)
    assert result.stdout == ""
    last = result.stderr.splitlines()[-1]
    assert last.startswith("bench: optimizers, process ours: device.select = 'abacus' ")
    assert "Traceback" not in result.stderr


@pytest.mark.long
def test_missing_and_broken_frameworks_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['torch'] = None\n")
    (tmp_path / "jax.py").write_text("raise OSError('libjax.so: no such file')\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    result = bench("step", "--quick", "--json", "--device=numpy", status=3)
    assert "bench: PyTorch is not installed and is skipped; " in result.stderr
    error = "step, process jax: cannot import jax: OSError: libjax.so: no such file"
    assert f"bench: jax is skipped: {error}\n" in result.stderr
    assert "step needs one of these baselines" in result.stderr


@pytest.mark.integration
@pytest.mark.long
def test_framework_baselines_compute_the_same_convolutions() -> None:
    pytest.importorskip("jaxlib")
    *rows, _ = parse_rows(bench("conv", "--quick", "--json"))
    assert all(row.keys() >= {"torch", "jax"} for row in rows)


@pytest.mark.parametrize(
    "number", [pytest.param(signal.SIGINT, marks=pytest.mark.long), signal.SIGKILL]
)
def test_children_exit_with_the_parent(number: signal.Signals) -> None:
    command = [*BENCH, "gemm", "--json", "--device=numpy"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            assert any("bench: baseline: " in line for line in process.stderr)
            process.send_signal(number)
            assert process.wait(10) == -number
            assert "Traceback" not in process.stderr.read()
        finally:
            process.kill()


@pytest.mark.long
def test_emulated_workers_train_in_real_processes() -> None:
    row, _ = parse_rows(bench("scaling", "--quick", "--json", "--case=emulated/*", "--rounds=2"))
    assert (row["case"], row["against"], row["target"]) == ("emulated/2-workers", "linear", 0.85)
    assert 0 < row["ours"] <= 2 * 240 / 0.2, "no faster than two devices that never wait"


@pytest.mark.integration
@pytest.mark.long
def test_local_run_is_compared_with_both_loops_and_its_calls_are_counted() -> None:
    pytest.importorskip("torch")
    rows = {row["case"]: row for row in parse_rows(bench("local", "--quick", "--json"))}
    assert rows["bare/small"]["ours"] == rows["torch/small"]["ours"]
    assert rows["command/small"]["against"] == "torch"
    assert 0 < rows["calls/one-peer"]["ours"] < rows["calls/two-peers"]["ours"]


@pytest.mark.integration
@pytest.mark.long
def test_train_rows_share_one_baseline() -> None:
    pytest.importorskip("torch")
    two, one, _ = parse_rows(bench("train", "--quick", "--json"))
    assert (two["target"], one["target"]) == (1.6, 1.8)
    assert two["against"] == "torch DDP"
    assert two["other"] == one["other"]


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.usefixtures("_namespaces")
def test_lan_counts_the_traffic_of_a_ring_all_reduce() -> None:
    pytest.importorskip("torch")
    cases = "--case=traffic/3-hosts/*", "--case=mlp/half-speed/one-host"
    slowed, ddp, int8, _ = parse_rows(bench("lan", "--quick", "--json", *cases))
    assert (slowed["against"], slowed["target"]) == ("one host", 1.0)
    model_megabytes = 4 * 669_706 / 1e6
    assert ddp["other"] == pytest.approx(2 * 2 / 3 * model_megabytes, rel=0.1)
    assert int8["other"] == ddp["ours"] > 0


@pytest.mark.long
def test_ps_lite_computes_the_same_update_or_is_skipped_by_name() -> None:
    result = bench("wire", "--quick", "--json", "--case=ps-lite/1KiB")
    if (ps_lite.MXNET / ".installed").exists():
        assert parse_rows(result)[0]["against"] == "MXNet"
    else:
        assert "MXNet is not installed, so ps-lite/1KiB is skipped" in result.stderr


@pytest.mark.integration
@pytest.mark.long
def test_torch_script_trains_on_both_sides_and_loses_no_example() -> None:
    pytest.importorskip("torch")
    rows = {row["case"]: row for row in parse_rows(bench("torch", "--quick", "--json"))}
    assert rows["cnn/speed"]["target"] == rows["cnn/one-worker"]["target"] == 0.97
    assert rows["bf16/loss"]["ours"] == pytest.approx(rows["bf16/loss"]["other"], rel=0.01)
    kills = rows["kills/goodput/torchrun"]
    assert (kills["ours_lost"], kills["other_lost"]) == (0, 0)


@pytest.mark.integration
def test_sparse_table_computes_what_pytorch_does() -> None:
    pytest.importorskip("torch")
    row, _ = parse_rows(bench("sparse", "--quick", "--json", "--case=torch/one-replica"))
    assert (row["against"], row["target"]) == ("torch", 0.3)


@pytest.mark.long
def test_large_sparse_table_is_restored_and_moves_only_touched_rows() -> None:
    result = bench("billion", "--quick", "--json", "--device=numpy")
    rows = {row["case"]: row for row in parse_rows(result)}
    assert "restored rows are bit-identical" in result.stderr
    for way in ("sent", "received"):
        assert 4096 * 64 / 1e6 < rows[f"traffic/{way}"]["ours"] < rows[f"traffic/{way}"]["other"]


@pytest.mark.integration
@pytest.mark.long
def test_click_model_is_about_as_good_as_vowpal_wabbits() -> None:
    pytest.importorskip("vowpalwabbit")
    row, _ = parse_rows(bench("sparse", "--quick", "--json", "--case=clicks/log-loss"))
    assert row["ours"] == pytest.approx(row["other"], abs=0.005)
    assert row["ours"] < 0.55, "a constant prediction has 0.58"
