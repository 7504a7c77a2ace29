"""What a step asks of an accelerator, and workers on unlike devices, as far as a CPU can show it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef

import paramserver.torch
from nodes.frameworks.loop.step.splitting import StepSplitter
from nodes.frameworks.torch import backend
from nodes.frameworks.torch.gradients import TorchGradients
from tests.harness import process
from tests.harness.scripts import new_script, train

HERE = Path(__file__).parent
GUIDE = ("outputs_and_validation", "a_worker_without_work", "the_main_worker_decides")
ADAPTERS = ("accelerate:accumulate", "lightning:everything", "transformers:packed_lora")
LOCAL_STEPS = ("--local-steps", "2")


@pytest.mark.timeout(900)
def test_on_a_simulated_gpu() -> None:
    done = process.run("pytest", "-q", str(HERE / "device_cases.py"), cwd=process.ROOT, seconds=880)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("options", "names"),
    [
        pytest.param((), GUIDE, id="guide"),
        # test_on_a_simulated_gpu has the adapters and local steps too, but with one kind of CPU.
        pytest.param((), ADAPTERS, id="adapters", marks=pytest.mark.long),
        pytest.param(LOCAL_STEPS, GUIDE[:1], id="local-steps", marks=pytest.mark.long),
        pytest.param((), ["example:digits"], id="digits", marks=pytest.mark.long),
        pytest.param((), ["example:recommender"], id="recommender", marks=pytest.mark.long),
    ],
)
def test_unlike_workers_train_to_the_end(options: Any, names: Any, tmp_path: Path) -> None:
    script = str(HERE / "device_patterns.py")
    train(tmp_path, "--workers", "2", "--set", "device.select=numpy", *options, script, *names)
    first, second = map(torch.load, tmp_path.glob("result-*.pt"))
    torch.testing.assert_close(first, second, rtol=1e-3, atol=1e-4, equal_nan=True)


def test_offloading_leaves_two_copies_on_the_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tensors stand for the device's memory, and lists for the host's. The checks count too."""
    storages = []
    counts = []

    def count(tensor: Any) -> Any:
        storages.append(StorageWeakRef(tensor.untyped_storage()))
        counts.append(sum(not storage.expired() for storage in storages))
        return tensor

    def offload(_: Any, array: Any) -> Any:
        values = array.tolist()
        return lambda: count(torch.tensor(values))

    def gradient() -> list[Any]:
        torch.manual_seed(0)
        parameters = [torch.ones(5, requires_grad=True) for _ in range(10)]
        for one in parameters:
            one.register_post_accumulate_grad_hook(lambda one: (count(one.grad), None)[1])
        with new_script():
            run = paramserver.torch.prepare(*parameters, microbatches=16)
            for batch in run.steps([torch.randn(64, 5)]):
                for x in batch:
                    run.backward(sum((one * x).sin().mean() for one in parameters))
        return [one.grad.tolist() for one in parameters]

    monkeypatch.setattr(TorchGradients, "offload", offload)
    expected = gradient()
    assert max(counts) == 5 * 10
    storages.clear()
    counts.clear()
    monkeypatch.setattr(StepSplitter, "decide_offloading", lambda *_: True)
    assert gradient() == expected
    assert max(counts) <= 2 * 10 + 1  # and the one array that is being added


def test_a_weight_on_the_device_is_read_only_after_the_backward_pass(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backend, "_is_on_accelerator", lambda _: True)
    w = torch.ones((), requires_grad=True)
    with new_script():
        run = paramserver.torch.prepare(w, microbatches=3)
        for batch in run.steps([torch.tensor([0.0, 0, 0, 1, 3, 5])]):
            for x in batch:
                with monkeypatch.context() as patch:
                    if not run._context.microbatch.is_probe:
                        for method in ("__float__", "__bool__", "__int__", "item"):
                            patch.setattr(torch.Tensor, method, None)
                    run.backward((w * x).sum() / (x > 0).sum(), weight=(x > 0).sum())
    assert (w.grad.item(), batch.loss.item()) == pytest.approx((3, 3))


@pytest.mark.parametrize("device", ["cpu", "mps"])
def test_apple_chips_are_different_kinds(device: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "apple_chip", iter(["Apple M1", "Apple M3"]).__next__)
    assert len({backend.device_name(torch.device(device)) for _ in range(2)}) == 2


@pytest.mark.parametrize(
    ("gpus", "accelerator", "text"),
    [
        (None, None, "^$"),
        (["0"], None, 'says ".*(CUDA|NVIDIA).*Install'),
        (["0"], "cuda", "Move it to the GPU"),
    ],
)
def test_a_model_on_the_cpu_of_a_worker_with_a_gpu_is_explained(
    gpus: list[str] | None, accelerator: str | None, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodes.frameworks.description.find_gpus", lambda: ("VISIBLE", gpus))
    monkeypatch.setattr("nodes.frameworks.torch.devices._accelerator", lambda: accelerator)
    with new_script():
        description = backend.TorchBackend([torch.nn.Linear(1, 1)], None, 1).description
    assert re.search(text, description.idle_gpu)
