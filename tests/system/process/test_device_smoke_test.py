"""Training on a machine with a real OpenCL CPU device, and a GPU whose driver is faulty."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.api.in_process import train_in_process
from nodes.builtin.data.readers.in_memory import InMemoryData
from nodes.builtin.driver import session
from nodes.builtin.learning import smoke_test
from paramserver.base import Floats
from paramserver.errors import NotReady
from paramserver_kernels.device import probe
from paramserver_kernels.device.discovery import devices
from tests.harness import faulty_gpu
from tests.harness.process import run

pytestmark = [
    pytest.mark.usefixtures("no_orphans"),
    pytest.mark.skipif({info.type for info in devices()} != {"cpu"}, reason="no OpenCL device"),
]

Inject = Callable[[str], list[str]]


def train(device: str) -> Floats:
    x = np.random.default_rng(0).standard_normal((96, 20), np.float32)
    data: InMemoryData = (x, (x[:, 0] > 0).astype(np.int32))
    return train_in_process(data, device=device, epochs=2).weights


@pytest.fixture(scope="module")
def expected() -> Floats:
    return train("cpu")


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("probes")


@pytest.fixture
def inject(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cache: Path) -> Inject:
    """Return a function that adds a GPU with a fault, and returns the list of a run's messages."""

    def add_gpu(fault: str) -> list[str]:
        messages: list[str] = []
        faulty_gpu.install(monkeypatch.setattr)
        monkeypatch.setenv(faulty_gpu.FAULT, fault)
        monkeypatch.setenv("PYTHONPATH", faulty_gpu.python_path(tmp_path))
        monkeypatch.setattr(probe, "kernel_cache_directory", lambda: cache)
        monkeypatch.setattr(probe, "kernel_source_hash", lambda: fault)
        monkeypatch.setattr(session, "echo", messages.append)
        return messages

    return add_gpu


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("wrong", "wrong result"),
        pytest.param("build", "not supported", marks=pytest.mark.long),  # the next test has it
        # test_probe_of_a_hanging_driver_times_out has the timeout.
        pytest.param("hang", "timed out after 4 s", marks=pytest.mark.long),
    ],
)
def test_auto_skips_a_faulty_gpu_and_trains_the_right_model(
    expected: Floats, inject: Inject, monkeypatch: pytest.MonkeyPatch, fault: str, reason: str
) -> None:
    messages = inject(fault)
    if fault == "hang":
        monkeypatch.setattr(smoke_test, "SMOKE_TEST_TIMEOUT", 4.0)
    np.testing.assert_array_equal(train("auto"), expected)
    (line,) = [one for one in messages if one.startswith("skipping")]
    assert faulty_gpu.NAME in line
    assert reason in line
    assert "\n" not in line
    assert "(cpu, " in next(one for one in messages if one.startswith("device: "))
    monkeypatch.setattr(probe, "run_child", lambda *_: pytest.fail("the result is cached"))
    np.testing.assert_array_equal(train("auto"), expected)


def test_a_named_gpu_that_fails_is_not_replaced(inject: Inject) -> None:
    inject("build")
    with pytest.raises(NotReady, match=r"Faulty GPU.* cannot train this model.*not supported"):
        train("gpu")


def test_a_working_gpu_passes_its_smoke_test(expected: Floats, inject: Inject) -> None:
    messages = inject("none")
    np.testing.assert_allclose(train("gpu"), expected, atol=1e-3)
    assert faulty_gpu.NAME in next(one for one in messages if one.startswith("device: "))


@pytest.mark.long
def test_peers_that_were_started_on_a_faulty_gpu_move_to_the_cpu(tmp_path: Path) -> None:
    done = run(
        *("paramserver", "train", "digits", "--epochs=3", "--peers=2", "--json"),
        cwd=tmp_path,
        PYTHONPATH=faulty_gpu.python_path(tmp_path),
        **{faulty_gpu.FAULT: "build"},
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("skipping device") == 1
    result = json.loads(done.stdout)
    assert result["accuracy"] >= 0.85
    assert faulty_gpu.NAME not in result["device"]
