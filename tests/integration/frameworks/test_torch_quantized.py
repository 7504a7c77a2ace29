"""Quantized layers, quantized optimizers and tensor subclasses continue exactly from a state file."""

# ruff: noqa: E402
from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

torch = pytest.importorskip("torch")
bnb = pytest.importorskip("bitsandbytes")
pytest.importorskip("torchao")

from safetensors.torch import load_file
from torchao import optim, quantization

import paramserver.torch
from nodes.frameworks.state import OpenState, decode, encode, export_model
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError
from tests.harness.script_threads import Threads
from tests.harness.scripts import script_with
from tests.integration.frameworks.test_torch_state import registered, transfer

nn = torch.nn
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::DeprecationWarning")
WIDTH = 64


class Tagged(torch.Tensor):
    """A subclass with elements of its own."""


def quantized(config: Any) -> Any:
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH))
    quantization.quantize_(model, config)
    return model


def with_weight(convert: Any) -> Any:
    layer = nn.Linear(WIDTH, WIDTH)
    layer.weight = nn.Parameter(convert(layer.weight.detach()), requires_grad=False)
    return layer


OPTIMIZERS = [
    bnb.optim.AdamW8bit,
    bnb.optim.PagedAdamW8bit,
    optim.AdamW8bit,
    optim.AdamW4bit,
    optim.AdamWFp8,
]
BASES: dict[str, Callable[[], Any]] = {
    "nf4": lambda: bnb.nn.Linear4bit(WIDTH, WIDTH, quant_type="nf4").to("cpu"),
    "fp4": lambda: bnb.nn.Linear4bit(WIDTH, WIDTH, compress_statistics=False).to("cpu"),
    "int8": lambda: bnb.nn.Linear8bitLt(WIDTH, WIDTH, has_fp16_weights=False).to("cpu"),
    "torchao-int8": lambda: quantized(quantization.Int8WeightOnlyConfig()),
    "torchao-float8": lambda: quantized(quantization.Float8WeightOnlyConfig()),
    "torchao-nf4": lambda: with_weight(lambda weight: quantization.to_nf4(weight, 16, 16)),
    "torch.ao": lambda: torch.ao.quantization.quantize_dynamic(
        nn.Sequential(nn.Linear(WIDTH, WIDTH))
    ),
    "subclass": lambda: with_weight(lambda weight: weight.as_subclass(Tagged)),
}


class Worker:
    """Trains one layer on top of a frozen base."""

    def __init__(self, base: Any, optimizer: Any = torch.optim.AdamW, seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(base().requires_grad_(False), nn.Linear(WIDTH, WIDTH))
        self.optimizer = optimizer(self.model.parameters())
        self.state = registered(self.optimizer, self.model)

    def step(self) -> None:
        self.model(torch.linspace(-1, 1, 2 * WIDTH).view(2, -1)).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


def assert_continues(source: Worker, newcomer: Worker, path: Path) -> None:
    for _ in range(2):  # the second state reaches a worker that has trained
        source.step()
        transfer(source.state, newcomer.state, path)
        source.step()
        newcomer.step()
        assert torch.equal(newcomer.model[1].weight, source.model[1].weight)
        assert newcomer.state.checksums() == source.state.checksums()


@pytest.mark.parametrize("name", BASES)
def test_a_quantized_base_continues(name: str, tmp_path: Path) -> None:
    assert_continues(Worker(BASES[name]), Worker(BASES[name]), tmp_path)
    export_model(tmp_path / "state", tmp_path / "model")
    stored = {key for key, one in load_file(tmp_path / "model").items() if one.ndim}
    assert stored == {"1.weight", "1.bias"}
    snapshot = OpenState(tmp_path / "state", TORCH)
    other = Worker(BASES[name], seed=1).state
    with pytest.raises(UserError, match="same base model"):
        other.frozen.require(snapshot.tree["frozen"])
    with pytest.raises(UserError, match="same base model"):
        other.load(snapshot, final=True)


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_a_quantized_optimizer_continues(optimizer: Any, tmp_path: Path) -> None:
    with torch.compiler.set_stance("force_eager"):
        assert_continues(Worker(nn.Tanh, optimizer), Worker(nn.Tanh, optimizer), tmp_path)


def train(base: Any) -> Any:
    worker = Worker(base)
    run = paramserver.torch.prepare(worker.model, worker.optimizer, microbatches=2)
    for _ in run.epochs(2):
        for batch in run.steps([torch.linspace(-1, 1, 4 * WIDTH).view(4, -1)] * 4):
            worker.optimizer.zero_grad()
            for x in batch:
                run.backward(worker.model(x).square().mean())
            worker.optimizer.step()
    return worker.model[1].weight.tolist()


def converting_its_bias() -> Any:
    return bnb.nn.Linear4bit(WIDTH, WIDTH, compute_dtype=torch.bfloat16).to("cpu")


@pytest.mark.parametrize("base", [BASES["int8"], BASES["torchao-int8"], converting_its_bias])
def test_workers_join_a_run_on_a_quantized_base(base: Any, tmp_path: Path) -> None:
    workers = Threads(tmp_path, b=("prepare", 1), c=("step", 3)).run(lambda _: train(base))
    with script_with():
        assert [one.result() for one in workers.values()] == [train(base)] * 3


def round_differently(weight: Any) -> None:
    weight.quant_state.offset = torch.tensor(0.125 - 1e-8)  # whose JSON is longer than 0.125
    weight.quant_state.state2.code.mul_(1 + 1e-7)
    weight.quant_state.absmax[7] ^= 1


@pytest.mark.parametrize(
    ("kind", "change", "is_same"),
    [
        ("another GPU", round_differently, True),
        ("a GPU", round_differently, False),
        ("another GPU", lambda weight: weight.quant_state.offset.mul_(1.001), False),
        ("another GPU", lambda weight: weight.quant_state.state2.absmax.mul_(1.001), False),
        ("another GPU", lambda weight: weight.data[:32].zero_(), False),
    ],
    ids=["rounding", "equal-devices", "offset", "scales", "row"],
)
def test_only_an_unlike_device_may_quantize_with_other_rounding(
    kind: str, change: Any, is_same: bool, tmp_path: Path
) -> None:
    def script(name: str) -> Any:
        def base() -> Any:
            layer = BASES["nf4"]()
            layer.weight.quant_state.offset = torch.tensor(0.125)
            if name == "b":
                change(layer.weight)
            device_name.return_value = kind if name == "b" else "a GPU"
            return layer

        return train(base)

    with mock.patch("nodes.frameworks.torch.backend.device_name") as device_name:
        workers = Threads(tmp_path, b=("step", 3)).run(script)
    if is_same:
        assert workers["b"].result() == workers["a"].result()
    else:
        with pytest.raises(UserError, match="same base model"):
            workers["b"].result()


@pytest.mark.parametrize("name", ["nf4", "torchao-int8"])
def test_local_steps_train_on_a_quantized_base(name: str) -> None:
    with script_with("train.local_steps=2"):
        assert train(BASES[name]) != Worker(BASES[name]).model[1].weight.tolist()


def test_an_evaluation_does_not_repack_a_4_bit_layer() -> None:
    worker = Worker(BASES["nf4"])
    worker.model[0].support_avx512bf16_for_cpu = True
    before = worker.state.checksums()
    with script_with():
        paramserver.torch.prepare(worker.model).evaluate([torch.ones(1, WIDTH)], worker.model)
    assert worker.state.checksums() == before


def test_a_constant_that_a_layer_cannot_load_is_refused(tmp_path: Path) -> None:
    source = Worker(BASES["nf4"])
    source.model[0].weight.quant_state.offset += 1
    with pytest.raises(UserError, match=r"does not restore 0\.weight\.quant_state"):
        transfer(source.state, Worker(BASES["nf4"]).state, tmp_path)


def test_a_changed_subclass_reaches_newcomers_and_the_model_file(tmp_path: Path) -> None:
    source, newcomer, reader = (Worker(BASES["torchao-float8"]) for _ in range(3))
    source.model[0][0].weight.qdata.view(torch.uint8)[0] = 7
    transfer(source.state, newcomer.state, tmp_path)
    export_model(tmp_path / "state", tmp_path / "model")
    paramserver.torch.load_model(reader.model, tmp_path / "model")
    assert reader.state.checksums() == newcomer.state.checksums() == source.state.checksums()


def test_tensors_with_parts_are_rebuilt() -> None:
    values = torch.rand(2, 4)
    tagged = values.as_subclass(Tagged)
    tagged.unit = "m"
    tree = [
        tagged,
        torch.quantize_per_tensor(values, 0.1, 3, torch.qint8),
        torch.quantize_per_channel(values, values[:, 0], torch.tensor([0, 1]), 0, torch.quint8),
    ]
    loaded = decode(encode(tree, TORCH), TORCH)
    assert repr(loaded) == repr(tree)
    assert loaded[0].unit == "m"
    with pytest.raises(UserError, match="has not created it"):
        decode(encode(tagged, TORCH).replace(b"Tagged", b"Worker"), TORCH)
