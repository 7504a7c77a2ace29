"""Embedding modules on sparse tables train as those of ``torch.nn`` do, or are refused."""

# ruff: noqa: E402
import asyncio
import copy
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from safetensors.torch import load_file
from torch import nn, optim
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch
from nodes.frameworks.description import Description
from nodes.frameworks.torch.embedding import row_modules
from nodes.frameworks.worker.loop import ScriptRun
from paramserver import SparseOptimizer
from paramserver.checkpoint.rows import MappedRows
from paramserver.config.spec.rows import initial_rows, keys_of
from paramserver.errors import BadCheckpoint, Rejected, UserError
from paramserver.torch import Embedding, EmbeddingBag, load_model
from tests.harness.cluster import SECRET, cluster
from tests.harness.process import ROOT, run
from tests.harness.scripts import PATIENCE, LocalRun, train, train_with_faults
from tests.integration.frameworks import torch_rows
from tests.integration.frameworks.test_torch_semantics import local
from tests.integration.frameworks.torch_models import (
    SEED,
    Problem,
    build,
    classification_loss,
    train_elastic,
    train_plain,
)
from tests.integration.frameworks.torch_rows import IDS, WORDS, Clicks, on_rows, words

__all__ = ["local"]
pytestmark = [pytest.mark.filterwarnings("ignore:Sparse invariant checks")]

SGD = SparseOptimizer(name="sgd", learning_rate=0.5)
# An epsilon that exceeds the rounding errors of gradients that cancel out.
OPTIMIZERS: dict[str, tuple[SparseOptimizer, Callable[..., Any]]] = {
    "sgd": (SGD, partial(optim.SGD, lr=0.5)),
    "adagrad": (
        SparseOptimizer(name="adagrad", learning_rate=0.05, epsilon=1e-5),
        partial(optim.Adagrad, lr=0.05, eps=1e-5),
    ),
    "adam": (
        SparseOptimizer(name="adam", learning_rate=0.02, beta1=0.8, epsilon=1e-6),
        partial(optim.SparseAdam, lr=0.02, betas=(0.8, 0.999), eps=1e-6),
    ),
}


def initial_weights(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return what each word's row starts as, in a run of a model's embedding modules."""
    specs = {name: module.spec for name, module in row_modules(model).items()}
    tables = Description.model_construct(rows=specs, seed=SEED).sparse_tables()
    keys = keys_of(IDS.numpy())
    return {name: torch.from_numpy(initial_rows(spec, keys)) for name, spec in tables.items()}


def on_torch(model: nn.Module, sparse: Callable[..., Any]) -> Problem:
    """Return `on_rows` for plain PyTorch, with the initial rows of ``model``."""

    def create(kind: str, *arguments: Any, **options: Any) -> nn.Module:
        return getattr(nn, kind)(WORDS, *arguments, sparse=True, **options)

    loader, plain = words(), Clicks(create, torch.arange(WORDS))
    for name, weights in initial_weights(model).items():
        module = plain.get_submodule(name)
        module.weight.data = weights
        if module.padding_idx is not None:
            weights[0] = 0
    both = (
        optim.Adam(plain.head.parameters(), 0.01),
        sparse([*plain.pair.parameters(), *plain.bags.parameters()]),
    )
    optimizer: Any = SimpleNamespace(
        zero_grad=plain.zero_grad, step=lambda: [one.step() for one in both]
    )
    return Problem(plain, optimizer, loader)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_training_matches_pytorch(name: str, local: LocalRun) -> None:
    ours, theirs = OPTIMIZERS[name]
    problem = build(partial(on_rows, ours))
    model, reference = problem.model, build(partial(on_torch, problem.model, theirs))
    problem.epochs = reference.epochs = 2
    losses, start = train_plain(reference), initial_weights(model)
    torch.manual_seed(SEED)
    train_elastic(problem)

    reported = [event["metrics"]["loss"] for event in local.events if event["kind"] == "epoch"]
    assert reported == pytest.approx(losses, abs=1e-5)
    assert (model.head.weight - reference.model.head.weight).abs().max() < 1e-5
    x = problem.loader.dataset.tensors[0]
    seen = {"pair": x[:, :3][x[:, :3] > 0], "bags.sum": x[x % 3 > 0], "bags.mean": x[x > 0]}
    assert not torch.equal(start["pair"][:, :2], start["bags.mean"])
    for table, used in seen.items():
        ids, rows = model.get_submodule(table).rows()
        used, expected = used.unique(), reference.model.get_submodule(table).weight
        assert sorted(ids.tolist()) == sorted(IDS[used].tolist())
        expected_rows = expected[used][IDS[used].argsort()]
        assert (rows[ids.argsort()] - expected_rows).abs().max() < 1e-5
        assert (expected[used] - start[table][used]).abs().max() > 0.01
    assert (model(x) - reference.model(x)).abs().max() < 1e-5


def test_validation_stores_no_rows_and_the_result_is_saved_and_mapped(
    local: LocalRun, tmp_path: Path
) -> None:
    problem = build(partial(on_rows, SGD))
    model, (x, y) = problem.model, problem.loader.dataset[:40]
    x = x.index_fill(1, torch.tensor([0, 2]), WORDS - 1)
    held_out = DataLoader(TensorDataset(x, y), batch_size=16)
    problem.epochs = 1
    train_elastic(
        problem,
        validation_loader=held_out,
        validation_step=lambda batch: classification_loss(model, batch)[0],
    )
    (event,) = (event for event in local.events if event["kind"] == "validation")
    expected = model(x)
    assert event["metrics"]["loss"] == pytest.approx(cross_entropy(expected, y).item(), abs=1e-6)
    assert all(IDS[-1] not in module.rows()[0] for module in row_modules(model).values())
    assert not model.pair(IDS[-1]).any()

    def is_mapped(tensor: torch.Tensor, path: Path) -> bool:
        lines = Path("/proc/self/maps").read_text().splitlines()
        spans = [line.split()[0].split("-") for line in lines if line.endswith(str(path))]
        return any(int(start, 16) <= tensor.data_ptr() < int(stop, 16) for start, stop in spans)

    file, saved = tmp_path / "model.safetensors", tmp_path / "model.pt"
    assert is_mapped(model.state_dict()["pair.weights"], file)
    torch.save(model.state_dict(), saved)
    loaded, best, lacking = (on_rows(SGD).model for _ in range(3))
    loaded.load_state_dict(torch.load(saved, mmap=True))
    assert is_mapped(loaded.pair.rows()[1], saved)
    assert load_model(best, tmp_path / "best.safetensors") == []
    assert is_mapped(best.pair.rows()[1], tmp_path / "best.safetensors")
    for other in (loaded, best, copy.deepcopy(model)):
        assert torch.equal(other(x), expected)

    content = file.read_bytes()
    model.state_dict()["pair.weights"].zero_()
    assert not model.pair(IDS).any()
    assert file.read_bytes() == content
    damaged, row = tmp_path / "damaged.safetensors", load_file(file)["rows.pair.weights"][0].numpy()
    damaged.write_bytes(content.replace(row.tobytes(), (-row).tobytes()))
    with pytest.raises(BadCheckpoint, match="checksum mismatch"):
        load_model(lacking, damaged)

    lacking.load_state_dict(load_file(file), strict=False)
    with pytest.warns(UserWarning, match="found no rows for this Embedding"):
        lacking(x)
    with pytest.raises(RuntimeError, match=r"pair\.keys must keep the order"):
        lacking.load_state_dict(loaded.state_dict() | {"pair.keys": loaded.pair.rows()[0]})
    lacking.extra = nn.Linear(1, 1)
    with pytest.raises(BadCheckpoint, match=r"lacks extra\.weight"):
        load_model(lacking, file)
    lacking.extra.requires_grad_(False)
    assert load_model(lacking, file) == ["extra.weight", "extra.bias"]
    lacking.pair = Embedding(5, optimizer=SGD)
    with pytest.raises(BadCheckpoint, match="no embedding pair"):
        load_model(lacking, file)
    with pytest.raises(RuntimeError, match=r"pair\.weights must have shape"):
        lacking.load_state_dict(loaded.state_dict())
    lacking.other = Embedding(4, optimizer=SGD)
    with pytest.raises(BadCheckpoint, match="has no rows for other"):
        load_model(lacking, file)
    with pytest.raises(UserError, match="a gradient that nothing would apply"):
        loaded(x).sum().backward()
    with pytest.raises(UserError, match="pair already has rows"):
        train_elastic(Problem(loaded, optim.SGD(loaded.parameters()), problem.loader))


def steps(model: nn.Module, *batches: list[int], body: Any = None, **options: Any) -> None:
    """Train for one step per list of ids; by default, the loss is the sum of their rows."""
    loader: Any = DataLoader(list(map(torch.tensor, batches)), batch_size=1)
    optimizer = options.pop("optimizer", None) or optim.SGD(model.parameters(), 0.5)
    training = paramserver.torch.prepare(model, optimizer, loader, **options)
    loop: Any = training.batches(1)
    try:
        for ids in loop:
            training.backward(body(ids, training) if body else model(ids).sum())
            optimizer.step()
    finally:
        loop.close()


def as_dict(module: Embedding) -> dict[int, float]:
    ids, rows = module.rows()
    return dict(zip(ids.tolist(), rows[:, 0].tolist(), strict=True))


def counter(**options: Any) -> Embedding:
    """Return a module whose rows count their gradients, downward in halves."""
    return Embedding(1, optimizer=SGD, init_scale=0, **options)


def test_a_model_of_only_embeddings_with_admission_and_expiry(local: LocalRun) -> None:
    model = nn.ModuleDict({"all": counter(), "frequent": counter(admit_after=2)})
    model["recent"], model["alias"] = counter(expire_after=2), model["all"]

    def body(ids: torch.Tensor, training: Any) -> torch.Tensor:
        return sum(module(ids).sum() for module in model.values())

    steps(model, [1, 1, 2], [2, 3], [3], [3, 4], body=body, row_slices=3)
    assert as_dict(model["all"]) == {1: -2, 2: -2, 3: -3, 4: -1}
    assert as_dict(model["frequent"]) == {2: -0.5, 3: -1}
    assert as_dict(model["recent"]) == {3: -1.5, 4: -0.5}
    assert list(MappedRows.open(Path(str(local.result.model_file)))) == [
        "all",
        "frequent",
        "recent",
    ]


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # by the compiler, at a graph break
def test_freezing_checkpointing_compiling_and_other_gradients(local: LocalRun) -> None:
    fixed, model = counter(), nn.ModuleDict({name: counter() for name in ("late", "plain")})
    keys = torch.from_numpy(keys_of(np.array([7])).view(np.int64))
    fixed.load_state_dict({"anchor": torch.zeros(0), "keys": keys, "weights": torch.ones(1, 1) * 3})
    model["fixed"] = fixed.requires_grad_(False)
    compiled = torch.compile(lambda ids: model["late"](ids).sum(), backend="aot_eager")

    def body(ids: torch.Tensor, training: Any) -> torch.Tensor:
        model["late"].requires_grad_(training.step >= 1)
        loss = (checkpoint(model["plain"], ids, use_reentrant=False) * fixed(ids)).sum()
        torch.autograd.grad(loss, [model["plain"].anchor], retain_graph=True)
        return loss + compiled(ids)

    steps(model, [7, 8], [7, 9], body=body)
    assert as_dict(model["late"]) == {7: -0.5, 9: -0.5}
    assert as_dict(model["plain"]) == {7: -3, 8: 0, 9: 0}
    assert as_dict(fixed) == {7: 3}


def test_a_failed_pull_is_not_taken_for_state_in_the_loop(
    local: LocalRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    pull, calls = ScriptRun._pull_rows, []

    def failing_once(*arguments: Any) -> Any:
        calls.append(None)
        return pull(*arguments) * (len(calls) > 1)

    monkeypatch.setattr(ScriptRun, "_pull_rows", failing_once)
    steps(Embedding(2, optimizer=SGD, init_scale=1), [1], [2])
    assert local.result.steps == 2


def one_behind(model: nn.Module, kept: list[Any], ids: torch.Tensor, _: Any) -> torch.Tensor:
    previous = kept.pop() if kept else model(ids)
    kept.append(model(ids))
    return previous.sum()


LOOPS: dict[str, Callable[[Any], Any]] = {
    "not part of the model, or is a copy": lambda model: partial(
        lambda teacher, ids, _: (model(ids) - teacher(ids).detach()).sum(), copy.deepcopy(model)
    ),
    "cannot save or load an embedding": lambda model: lambda ids, _: model.state_dict(),
    r"instead of loss\.backward": lambda model: lambda ids, _: model(ids).sum().backward(),
    "returned in an earlier iteration": lambda model: partial(one_behind, model, []),
    "int64 or int32 ids, not torch.float32": lambda model: lambda ids, _: model(ids.float()),
}


@pytest.mark.parametrize("message", LOOPS)
def test_wrong_loops_are_refused(message: str, local: LocalRun) -> None:
    model = counter()
    with pytest.raises(UserError, match=message):
        steps(model, [1], [2], body=LOOPS[message](model))
    assert as_dict(model) == {}
    assert not model(torch.tensor([1])).any()


def test_wrong_setups_are_refused() -> None:
    def refused(message: str, function: Any, *arguments: Any, **options: Any) -> None:
        with pytest.raises(UserError, match=message):
            function(*arguments, **options)

    refused("has no num_embeddings", Embedding, 1000, 16)
    refused("has no num_embeddings", EmbeddingBag, num_embeddings=1000, embedding_dim=16)
    refused("needs its own optimizer", Embedding, 16)
    for option in ({"max_norm": 1.0}, {"scale_grad_by_freq": True}, {"_weight": torch.ones(1)}):
        refused(f"is not supported: remove {min(option)}", counter, **option)
    counter(sparse=True, max_norm=None, scale_grad_by_freq=False)
    refused("Embedding: admit_after: ", counter, admit_after=0)
    refused("padding_idx must be an int64", counter, padding_idx=1 << 63)
    refused("mode must be", EmbeddingBag, 2, optimizer=SGD, mode="median")
    refused("no weight to set or to tie", setattr, counter(), "weight", nn.Linear(1, 1).weight)

    refused(
        "would get none",
        steps,
        nn.Sequential(counter().requires_grad_(False), nn.Linear(1, 1)),
        [1],
    )
    model = nn.Sequential(counter(), nn.Linear(1, 1))
    refused("would get none", steps, model, [1], optimizer=optim.SGD(model[1].parameters()))
    groups = [{"params": model[0].parameters(), "lr": 1.0}, {"params": model[1].parameters()}]
    refused("would not apply to its rows", steps, model, [1], optimizer=optim.SGD(groups, 0.1))
    refused("do not apply to rows", steps, counter(), [1], clip_norm=1.0)
    clashing = nn.ModuleDict({"a": counter(), "rows": nn.ParameterDict({"weights": torch.ones(1)})})
    refused(r"reserve the name rows\.weights", steps, clashing, [1])
    model[0].anchor.register_hook(lambda gradient: gradient)
    refused("has a gradient hook", steps, model, [1])


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_bags_equal_those_of_pytorch(mode: str) -> None:
    theirs = nn.EmbeddingBag(6, 3, mode=mode, padding_idx=2)
    ours = EmbeddingBag(3, optimizer=SGD, mode=mode, padding_idx=2)
    keys = keys_of(np.arange(6))
    order = keys.argsort()
    rows = {"keys": torch.from_numpy(keys[order].view(np.int64)), "weights": theirs.weight[order]}
    ours.load_state_dict({"anchor": torch.zeros(0), **rows})
    for dtype in (torch.int32, torch.int64):
        ids, offsets = (
            torch.tensor(one, dtype=dtype) for one in ([5, 2, 2, 0, 5, 3], [0, 2, 2, 3])
        )
        for arguments in (
            (ids, offsets),
            (ids.view(2, 3),),
            (ids[:0], offsets[:1]),
            (ids[1:3][None],),
        ):
            assert torch.equal(ours(*arguments), theirs(*arguments))
    assert ours.to(torch.bfloat16)(ids, offsets).dtype == torch.bfloat16


async def test_own_loop_over_a_library_table(tmp_path: Path) -> None:
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_bytes(SECRET)

    def own_loop(address: str) -> None:
        with paramserver.connect_sync(address, secret_file=secret, timeout=60.0) as client:
            adagrad, plain = OPTIMIZERS["adagrad"]
            table = client.create_sparse_table("t", dim=3, optimizer=adagrad, init_scale=1)
            ours = EmbeddingBag.from_table(table, mode="sum")
            start = torch.from_numpy(table.pull(IDS))
            theirs = nn.EmbeddingBag.from_pretrained(start, False, mode="sum", sparse=True)
            optimizer = plain(theirs.parameters())
            for x, _ in words():
                optimizer.zero_grad()
                ours.load_state_dict(copy.deepcopy(ours.state_dict()), assign=len(x) < 32)
                torch.autograd.grad(ours(IDS[x]).sum(), [ours.anchor])
                for module, ids in ((ours, IDS[x]), (theirs, x)):
                    (module(ids[:, :2]) * module(ids[:, 2:])).mean().backward()
                optimizer.step()
            assert (ours(IDS[:, None]) - theirs.weight).abs().max() < 1e-5
            assert ours(IDS[-1:, None]).all()
            assert not ours.eval()(IDS[-1:, None]).any()
            assert list(ours.state_dict()) == ["anchor"]
            with pytest.raises(UserError, match="whose pushes a run would repeat"):
                steps(ours, [1])
            with pytest.raises(UserError, match="admit_after"):
                Embedding.from_table(table, admit_after=2)
            stepped = Embedding.from_table(client.create_sparse_table("s", dim=1, microbatches=2))
            with pytest.raises(Rejected, match="uses BSP"):
                stepped(IDS).sum().backward()

    async with cluster(shards=2) as running:
        await asyncio.to_thread(own_loop, running.host.address)


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("no_orphans")
def test_a_run_is_bit_identical_under_faults(tmp_path: Path) -> None:
    script = Path(torch_rows.__file__)
    calm = train(tmp_path, "--peers", "1", "--output", "calm", str(script), "calm.pt")
    disturbed = train_with_faults(tmp_path, script, "disturbed.pt")
    assert calm["steps"] == disturbed["steps"] == 50
    files = [(tmp_path / name / "model.safetensors").read_bytes() for name in ("calm", "disturbed")]
    assert files[0] == files[1]
    expected = torch_rows.bounded().model
    load_model(expected, tmp_path / "calm/model.safetensors")
    assert 10 < len(expected.pair.rows()[0]) < WORDS / 2
    for name in ("calm.pt", "disturbed.pt"):
        torch.testing.assert_close(
            torch.load(tmp_path / name), expected.state_dict(), rtol=0, atol=0
        )


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("no_orphans")
def test_the_example_runs_with_plain_python(tmp_path: Path) -> None:
    example = str(ROOT / "examples")
    done = run("pytorch_recommender", cwd=tmp_path, seconds=PATIENCE, PYTHONPATH=example)
    assert done.returncode == 0, done.stderr
    (accuracy,) = re.findall(r"600 users, accuracy ([\d.]+)", done.stdout)
    assert float(accuracy) > 0.85
