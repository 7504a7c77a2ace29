"""Real architectures pass all checks on two unlike workers in 16 bits and TF32, within five probes.

Run this module with ``-s`` to see the largest differences, from which the tolerances were chosen.
"""

from __future__ import annotations

import copy
import gc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import peft
import pytest
import torch
import transformers

import paramserver.torch
from nodes.frameworks.loop.checks import comparison
from nodes.frameworks.messages import SizeLimit
from tests.harness.arithmetic import Arithmetic
from tests.harness.script_threads import Threads

pytestmark = [
    pytest.mark.usefixtures("several_runs"),
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("ignore"),
]

STEPS = 2
TEXT = Path(__file__).parents[3].joinpath("LICENSE").read_text()


def resnet(depths: list[int], layer_type: str, width: int = 64, side: int = 64) -> tuple[Any, Any]:
    """Return an untrained ResNet, whose running statistics make its activations grow with its depth."""
    factor = 4 if layer_type == "bottleneck" else 1
    config = transformers.ResNetConfig(
        depths=depths,
        layer_type=layer_type,
        embedding_size=width,
        hidden_sizes=[factor * width << stage for stage in range(4)],
        num_labels=10,
    )
    batch = {"pixel_values": torch.randn(32, 3, side, side), "labels": torch.randint(10, (32,))}
    return transformers.ResNetForImageClassification(config), batch


def pretrained_resnet() -> tuple[Any, Any]:
    model = transformers.ResNetForImageClassification.from_pretrained("microsoft/resnet-50")
    images = torch.nn.functional.interpolate(torch.randn(32, 3, 12, 12), 64, mode="bicubic")
    return model, {"pixel_values": images, "labels": torch.randint(1000, (32,))}


def language_model(name: str, **options: Any) -> tuple[Any, Any]:
    tokens = transformers.AutoTokenizer.from_pretrained(name)(" ".join(TEXT.split()))["input_ids"]
    ids = torch.tensor(tokens[: 8 * 32]).view(8, 32)
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, **options)
    return model, {"input_ids": ids, "labels": ids}


def qlora() -> tuple[Any, Any]:
    quantization = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    base, batch = language_model("HuggingFaceTB/SmolLM2-135M", quantization_config=quantization)
    return peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear")), batch


MODELS: dict[str, Callable[[], tuple[Any, Any]]] = {
    "narrow-resnet-101": partial(resnet, [3, 4, 23, 3], "bottleneck", width=8, side=32),
    "resnet-18": partial(resnet, [2, 2, 2, 2], "basic"),
    "resnet-50": partial(resnet, [3, 4, 6, 3], "bottleneck"),
    "resnet-101": partial(resnet, [3, 4, 23, 3], "bottleneck"),
    "pretrained-resnet-50": pretrained_resnet,
    "distilgpt2": partial(language_model, "distilbert/distilgpt2"),
    "qlora": qlora,
}
SHORT = ("narrow-resnet-101", "float16")
CASES = [
    pytest.param(name, dtype, marks=[pytest.mark.long] * ((name, dtype) != SHORT))
    for name in MODELS
    for dtype in ("tfloat32", "float16", "bfloat16")
]


@pytest.mark.parametrize(("name", "dtype"), CASES)
def test_two_unlike_workers_train_and_may_shrink_their_microbatches(
    name: str, dtype: str, seed: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    gc.collect()  # the earlier cases have left gigabytes in reference cycles
    torch.manual_seed(seed)
    initial, examples = MODELS[name]()
    size = len(examples["labels"])
    threads = Threads(tmp_path, b=("prepare", 1))

    def script(worker: str) -> list[tuple[int, int]]:
        model = copy.deepcopy(initial).train()
        optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], 1e-3)
        scaler = torch.amp.GradScaler("cpu", enabled=dtype == "float16")
        is_narrow = dtype.endswith("float16")
        device_name.return_value = worker
        run = paramserver.torch.prepare(model, optimizer, scaler)
        order: Any = "usual" if worker == "a" else "other"
        counts = []
        with Arithmetic("float32" if is_narrow else dtype, order):
            for batch in run.steps([examples] * STEPS):
                if run.step == STEPS - 1:  # as after running out of memory
                    limit = SizeLimit(worker, run._script.kind, size // 4, 0)
                    threads.workers[worker].memory.found = [limit]
                optimizer.zero_grad()
                probes = 0
                for inputs in batch:
                    probes += run._context.microbatch.is_probe
                    with torch.autocast("cpu", getattr(torch, dtype, None), enabled=is_narrow):
                        loss = model(**inputs).loss
                    run.backward(scaler.scale(loss))
                scaler.step(optimizer)
                scaler.update()
                counts.append((probes, len(batch.outputs)))
        return counts

    def measure(whole: Any, parts: Any) -> comparison.Differences:
        found = original(whole, parts)
        if any(found):
            check = "split" if len(parts) == 2 else "admission"
            print(f"\n{name} {dtype} {check}", *(f"{one:.5f}" for one in found), end="")
        return found

    original = comparison.measure
    with (
        mock.patch("nodes.frameworks.torch.backend.device_name") as device_name,
        mock.patch.object(comparison, "measure", measure),
    ):
        workers = threads.run(script)
    for worker in workers.values():
        (probes, microbatches), *later = worker.result()
        assert probes <= 5
        assert [microbatches, *later] == [2, (0, 4)]
    assert "split" not in caplog.text
