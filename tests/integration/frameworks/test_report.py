"""`paramserver doctor --report` trains with PyTorch, on healthy devices and on faulty ones."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from nodes.frameworks.check.report import TOLERANCES
from paramserver.monitor.doctor.report import REPORT_FILE
from tests.harness.documents import readme_sections
from tests.harness.managers.ssh_runs import open_lab
from tests.harness.process import ROOT, run

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(450)]

NO_OPENCL = "class Error(Exception): pass\ndef get_platforms(): raise Error('none')\n"
SIMULATED_GPU = """
import sys

if any(word.endswith({workers!r}) for word in sys.orig_argv):
    import torch
    from tests.harness import sim_device

    def gelu(x, **options):
        return sim_device._compute(torch.ops.aten.gelu.default, x, **options) * {factor}

    sim_device._kernels.impl("gelu", gelu)
"""


def report(folder: Path, site: str, *options: str, code: int, gpus: str = "") -> Any:
    """Run the command with a ``sitecustomize``, and without OpenCL, whose kernels take minutes."""
    modules = folder / "modules"
    modules.mkdir()
    (modules / "pyopencl.py").write_text(NO_OPENCL)
    (modules / "sitecustomize.py").write_text(site)
    variables = {"PYTHONPATH": f"{modules}{os.pathsep}{ROOT}", "CUDA_VISIBLE_DEVICES": gpus}
    done = run("paramserver", "doctor", "--report", *options, cwd=folder, seconds=440, **variables)
    print(done.stderr, done.stdout)
    assert done.returncode == code
    assert sorted(one.name for one in folder.iterdir()) == ["modules", REPORT_FILE]
    return json.loads((folder / REPORT_FILE).read_text())


def assert_trained(training: Any, precisions: list[str]) -> None:
    """Assert that a run has survived one kill, and that its rounding is far from the limits."""
    assert (training["replaced_peers"], training["restarts"]) == (1, 0)
    assert list(training["together"]) == precisions
    for precision, measurement in training["together"].items():
        assert 0 < measurement["error"] < TOLERANCES[precision] / 4


def test_the_report_passes_on_a_cpu(tmp_path: Path) -> None:
    assert "`paramserver doctor --report`" in readme_sections()["paramserver"]
    document = report(tmp_path, "", code=0)
    assert_trained(document["pytorch"], list(TOLERANCES))
    assert [list(one["plain"]) for one in document["pytorch"]["workers"]] == 2 * [list(TOLERANCES)]
    assert document["devices"][0]["errors"]


@pytest.mark.long  # the next test has the same devices
def test_pytorch_must_find_each_gpu(tmp_path: Path) -> None:
    site = SIMULATED_GPU.format(workers="worker-0", factor=1)
    document = report(tmp_path, site, "--hosts", "localhost", code=3, gpus="0,1")
    assert document["problems"] == ["#1-worker-1 has a GPU that PyTorch cannot use"]


def test_it_passes_on_a_gpu_without_autocast_beside_a_cpu(tmp_path: Path) -> None:
    site = SIMULATED_GPU.format(workers="worker-0", factor=1)
    training = report(tmp_path, site, "--hosts", "localhost", code=0)["pytorch"]
    assert_trained(training, list(TOLERANCES))
    (gpu,) = (one for one in training["workers"] if "simulated GPU" in one["device"])
    assert list(gpu["unsupported"]) == ["float16", "bfloat16"]


def test_it_names_a_wrong_gpu_on_which_all_workers_agree(tmp_path: Path) -> None:
    site = SIMULATED_GPU.format(workers=("worker-0", "worker-1"), factor=1.03)
    problem = report(tmp_path, site, "--hosts", "localhost", code=3)["problems"][0]
    for part in ("#1-worker-", "a simulated GPU computes wrongly", "float32 is off"):
        assert part in problem


@pytest.mark.long
def test_it_trains_over_ssh_and_names_a_missing_host_by_its_number() -> None:
    with open_lab(2) as lab:
        hosts = [lab.hosts[0].name, "ada@absent.example.org", lab.hosts[1].name]
        options = ("--hosts", ",".join(hosts), "--set", f"launch.ssh.python={sys.executable}")
        output = lab.laptop.run("doctor", "--report", *options, code=3)
        assert f"{hosts[1]} has not trained" in output
        text = (lab.laptop.project / REPORT_FILE).read_text()
        document = json.loads(text)
        assert document["problems"] == ["#2 has not trained"]
        assert_trained(document["pytorch"], list(TOLERANCES))
        assert not [name for name in (*hosts, "absent") if name in text]
        lab.wait_for_end()
