"""Benchmark child processes: environment variables, timeouts and idle detection."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from pathlib import Path

import pytest

from nodes.run.driver.peers import environment
from paramserver.errors import NotReady
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.machine import wait_until_idle
from scripts.benchmarks.harness.processes import spawn
from scripts.benchmarks.harness.suite import Settings

TUNING_VARIABLES = {
    "OPENBLAS_CORETYPE": "Haswell",
    "GOTO_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "OMP_NUM_THREADS": "1",
    "KMP_AFFINITY": "none",
    "GOMP_CPU_AFFINITY": "0",
    "NUMEXPR_NUM_THREADS": "1",
    "VECLIB_MAXIMUM_THREADS": "1",
    "BLIS_NUM_THREADS": "1",
    "XLA_FLAGS": "--xla_cpu_multi_thread_eigen=false",
    "ONEDNN_MAX_CPU_ISA": "AVX2",
    "DNNL_MAX_CPU_ISA": "AVX2",
    "ATEN_CPU_CAPABILITY": "default",
    "TORCHINDUCTOR_COMPILE_THREADS": "1",
    "POCL_DEVICES": "none",
    "OCL_ICD_VENDORS": "/nowhere",
    "PYOPENCL_CTX": "0",
    "CL_CONFIG_USE_VECTORIZER": "false",
}


def read_environ(pid: int) -> dict[str, str]:
    pairs = Path(f"/proc/{pid}/environ").read_text().split("\0")
    return dict(pair.split("=", 1) for pair in pairs if pair)


def test_baseline_environment_has_no_tuning_variables() -> None:
    unrelated = {"PATH": "/bin", "HOME": "/root", "CLICOLOR": "1", "LANG": "C"}
    assert environments.for_baseline({**unrelated, **TUNING_VARIABLES}) == unrelated


@pytest.mark.usefixtures("no_orphans")
def test_each_child_gets_its_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in TUNING_VARIABLES.items():
        monkeypatch.setenv(name, value)

    async def child_environment(*, ours: bool) -> dict[str, str]:
        settings = Settings(device="numpy", cores=(0,), quick=True)
        async with spawn("kernels.optimizers", "numpy", settings, ours=ours) as child:
            await child.wait_started()
            return read_environ(child.pid)

    other = asyncio.run(child_environment(ours=False))
    assert not [name for name in other if name.startswith(environments.TUNING_PREFIXES)]
    ours = asyncio.run(child_environment(ours=True))
    assert ours.items() >= {**TUNING_VARIABLES, **environment(1)}.items()


@pytest.mark.usefixtures("no_orphans")
async def test_timeout_names_the_process_and_the_operation() -> None:
    settings = Settings(device="numpy", cores=(0,), quick=True)

    async def prepare() -> None:
        async with spawn("kernels.optimizers", "numpy", settings, ours=False) as child:
            await child.wait_started()
            params = {"optimizer": "adam", "size": 1 << 22}
            await child.request("preparing adam/1", 0.001, prepare=params)

    with pytest.raises(NotReady, match=r"^optimizers, process numpy: preparing adam/1 timed out"):
        await prepare()


def test_wait_until_idle_waits_for_spinning_threads() -> None:
    code = (
        "import time; end = time.monotonic() + 0.5; print(flush=True)\n"
        "while time.monotonic() < end: pass\n"
        "time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as spinning:
        assert spinning.stdout is not None
        spinning.stdout.readline()
        start = time.monotonic()
        asyncio.run(wait_until_idle(spinning.pid))
        assert time.monotonic() - start > 0.4
        spinning.kill()
