"""The choice of a device from its smoke tests, and the comparison that a smoke test makes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args
from unittest import mock

import numpy as np
import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.driver.session import TrainingSession
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning import smoke_test
from nodes.builtin.learning.backend import RecipeBackend
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.models.pretraining.config import UnitType
from nodes.builtin.recipe.config import Recipe
from nodes.run import with_peers
from paramserver.base import Span
from paramserver.config import DeviceConfig, parse_strict
from paramserver.training import Result
from paramserver_kernels.device import probe, selection
from paramserver_kernels.device.discovery import numpy_device
from paramserver_kernels.device.probe import ProbeResult
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.reference.engine import NumpyEngine
from tests.harness.local_steps import local_steps
from tests.unit.kernels.test_selection import CPU, GPU, Machine

OTHER_GPU = replace(GPU, index=2, name="Small GPU", dedicated_memory=False)


def recipe_with(*layers: dict[str, Any], **sections: Any) -> Recipe:
    model = {"layers": [*layers, {"type": "dense"}]}
    return parse_strict(Recipe, {"data": {"source": "iris"}, "model": model, **sections})


class SmokeTests(Machine):
    """A machine whose smoke tests take the times in `seconds`, and fail on the other devices."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, cache: Path) -> None:
        super().__init__(monkeypatch)
        self.devices = [CPU, GPU]
        self.seconds = {CPU.name: 0.02, GPU.name: 0.01}
        self.tried: list[str] = []
        monkeypatch.setattr(probe, "kernel_cache_directory", lambda: cache)
        monkeypatch.setattr(probe, "run_child", self._run_child)

    def _run_child(self, _: str, subject: str, arguments: Sequence[str], *__: Any) -> ProbeResult:
        self.tried.append(name := arguments[-2])
        ok = name in self.seconds
        now = time.time()
        return ProbeResult(ok, "" if ok else "it hangs", 1, now, self.seconds.get(name, 0.0))

    def choose(self, select: str = "auto", units: int = 4, **sections: Any) -> DeviceInfo:
        recipe = recipe_with({"units": units}, **sections)
        config = DeviceConfig(select=select)
        return smoke_test.choose_device(
            config, recipe, load_dataset(recipe.data), self.messages.append
        )


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> SmokeTests:
    return SmokeTests(monkeypatch, tmp_path)


def test_a_machine_with_only_a_cpu_has_no_smoke_test(machine: SmokeTests) -> None:
    machine.devices = [CPU]
    assert machine.choose() == CPU
    assert machine.tried == machine.messages == []


def test_a_result_is_cached_for_its_driver_kernels_and_model(
    machine: SmokeTests, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert machine.choose() == machine.choose() == GPU
    assert (machine.tried, machine.messages) == ([GPU.name, CPU.name], [])
    machine.choose(units=5)
    machine.choose(train={"clip_norm": 1.0})
    machine.devices = [CPU, replace(GPU, driver="2.0")]
    machine.choose()
    monkeypatch.setattr(probe, "kernel_source_hash", lambda: "changed")
    machine.choose()
    assert machine.tried.count(GPU.name) == 5


def test_data_that_needs_other_kernels_does_not_inherit_a_result(
    machine: SmokeTests, tmp_path: Path
) -> None:
    x = np.arange(40, dtype=np.float32).reshape(20, 2)
    labels = np.arange(20) % 3
    cases: list[tuple[str, dict[str, Any]]] = [
        ("classification", {"y": labels}),
        ("classification", {"y": labels, "sample_weight": 1 + x[:, 0]}),
        ("regression", {"y": np.eye(3)[labels] + x[:, :1]}),  # the same shapes, but another loss
    ]
    for count, (task, arrays) in enumerate(cases, 1):
        np.savez(path := tmp_path / f"{count}.npz", x=x, **arrays)
        data = {"source": "npz", "path": str(path), "task": task}
        model = {"layers": [{"type": "dense"}]}
        recipe = parse_strict(Recipe, {"data": data, "model": model, "train": {"batch_size": 8}})
        smoke_test.choose_device(DeviceConfig(), recipe, load_dataset(recipe.data), print)
        assert machine.tried.count(GPU.name) == count


def test_a_slower_gpu_is_skipped_unless_it_is_named(machine: SmokeTests) -> None:
    machine.seconds[GPU.name] = 0.03
    assert machine.choose() == CPU
    assert machine.choose("gpu") == machine.choose("1") == machine.choose("all") == GPU
    (line,) = machine.messages
    assert "Big GPU" in line
    assert "30.0 ms, and 20.0 ms on the CPU" in line


def test_auto_tries_each_kind_of_gpu_once(machine: SmokeTests) -> None:
    machine.devices += [OTHER_GPU, replace(GPU, index=3)]
    machine.seconds = {CPU.name: 0.02, OTHER_GPU.name: 0.01}
    assert machine.choose() == OTHER_GPU
    assert machine.messages == [f"skipping device {GPU} for this model: it hangs"]


def test_numpy_takes_the_place_of_a_missing_cpu_device(machine: SmokeTests) -> None:
    machine.devices = [GPU]
    machine.seconds = {}
    assert machine.choose().type == "numpy"


def test_a_named_device_that_failed_is_tried_again(machine: SmokeTests) -> None:
    del machine.seconds[GPU.name]
    with pytest.raises(DeviceError, match=r"Big GPU.*it hangs"):
        machine.choose("gpu")
    machine.seconds[GPU.name] = 0.01
    assert machine.choose() == CPU
    assert machine.choose("gpu") == machine.choose() == GPU


def test_local_peers_are_replaced_if_their_gpu_is_skipped(
    machine: SmokeTests, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    del machine.seconds[GPU.name]
    monkeypatch.setattr(selection, "icd_files", lambda: ["a driver"])
    result = Result("run", "iris")
    with (
        mock.patch("nodes.run.driver.session.create_launcher") as create,
        TrainingSession(result, output=tmp_path / "run") as session,
    ):
        session.prepare(with_peers(recipe_with(), 2))
        create.return_value.stop.assert_called_once()
    jobs = [call.args[0].commands.values() for call in create.call_args_list]
    assert [[one.arguments[-1] for one in job] for job in jobs] == [["1", "1"], ["0", "0"]]
    assert (result.device, result.settings["device"]["select"]) == (CPU.label, "auto")


@pytest.mark.parametrize("error", [1.1, float("nan")])
def test_an_error_in_one_gradient_is_found(error: float) -> None:
    class Faulty(NumpyEngine):
        def _run(self, operation: Operation, arrays: Any, scalars: Any, *schedule: Any) -> None:
            super()._run(operation, arrays, scalars, *schedule)
            if operation.name == "layer_norm_gradient":
                self._dispatch(arrays[-1].__imul__, error)

    recipe = recipe_with({"units": 8}, {"type": "batch_norm"}, {"type": "layer_norm"})
    faulty, working, reference = (
        smoke_test._Step(engine(numpy_device()), recipe, load_dataset(recipe.data))
        for engine in (Faulty, NumpyEngine, NumpyEngine)
    )
    smoke_test._check(working, reference)
    with pytest.raises(DeviceError, match="wrong result: the gradient of layers"):
        smoke_test._check(faulty, reference)


def test_an_error_in_a_kernel_outside_the_gradient_is_found() -> None:
    class Faulty(NumpyEngine):
        def _run(self, operation: Operation, *arguments: Any) -> None:
            if operation.name != "clip_value":
                super()._run(operation, *arguments)

    smoke_test._check_kernels(Faulty(numpy_device()), recipe_with())
    with pytest.raises(DeviceError, match="wrong result: clip_value"):
        smoke_test._check_kernels(Faulty(numpy_device()), recipe_with(train={"clip_value": 1.0}))


@pytest.mark.parametrize(
    "sections",
    [
        {"train": {"gradient_chunks": 2}},
        {"consistency": "asp", "train": {"clip_value": 1.0, "clip_norm": 1.0}},
        {"mode": "delta", "train": {"optimizer": "adam", "local_steps": 2}},
        {"pretrain": {"method": "autoencoder"}},
        {"pretrain": {"method": "rbm", "persistent": True, "sparsity": 0.1}},
        {"pretrain": {"method": "rbm", "hidden": "rectified"}},
        *({"pretrain": {"method": "rbm", "visible": units}} for units in get_args(UnitType)),
    ],
    ids=str,
)
def test_a_smoke_test_checks_every_kernel_that_training_uses(sections: dict[str, Any]) -> None:
    class Spy(NumpyEngine):
        def __init__(self) -> None:
            super().__init__(numpy_device())
            self.used: set[str] = set()

        def _run(self, operation: Operation, *arguments: Any) -> None:
            self.used.add(operation.name)
            super()._run(operation, *arguments)

        def optimizer(self, spec: Any) -> Any:
            self.used.add(spec.name)
            return super().optimizer(spec)

    data = {"source": "iris", "standardize": "min_max"}
    recipe = recipe_with({"units": 4, "activation": "sigmoid"}, data=data, **sections)
    dataset = load_dataset(recipe.data)
    tried = Spy()
    trained = Spy()
    smoke_test._Step(tried, recipe, dataset)()
    smoke_test._check_kernels(tried, recipe)

    backend = RecipeBackend(DeviceConfig(), dataset=dataset)
    backend._engine = trained
    compute, _ = backend.build(RecipeTask(recipe, dataset).spec("run", 1, None), print, mock.Mock())
    assert isinstance(compute, ModelCompute)
    weights = compute.initial_weights(0)
    if recipe.mode == "gradient":
        compute.gradient(weights, 0, 0, 8, np.empty_like(weights))
    else:
        compute.write_weights(0, weights)
        compute.train_locally(local_steps(0, [Span(0, 8)] * 2, 0.1))
    assert trained.used
    assert trained.used <= tried.used
