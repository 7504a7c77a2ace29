"""Embedding modules on sparse tables train as those of ``torch.nn`` do, or are refused."""

# ruff: noqa: E402
import asyncio
import contextlib
import copy
import os
import re
import runpy
import signal
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from safetensors.torch import load_file
from torch import nn, optim
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

import paramserver.torch
from nodes.frameworks.description import Description
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import export_model
from nodes.frameworks.torch.sparse.embedding import row_modules
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver import SparseOptimizer
from paramserver.checkpoint.rows import add_rows
from paramserver.config.spec.rows import coalesce, initial_rows, keys_of
from paramserver.errors import BadCheckpoint, ParamserverError, Rejected, UserError
from paramserver.torch import Embedding, EmbeddingBag, load_model
from tests.harness.cluster import SECRET, cluster
from tests.harness.gate import Gate
from tests.harness.process import ROOT, Running, run
from tests.integration.frameworks import torch_rows
from tests.integration.frameworks.torch_rows import IDS, WORDS, Clicks, on_rows, words

pytestmark = [pytest.mark.filterwarnings("ignore:Sparse invariant checks")]

PATIENCE = 300.0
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


@pytest.fixture(autouse=True)
def new_script() -> Iterator[None]:
    script_of.cache_clear()
    torch.manual_seed(0)
    yield
    script_of.cache_clear()


def initial_weights(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return what each word's row starts as, in a run of a model's embedding modules."""
    specs = {name: module.spec for name, module in row_modules(model).items()}
    tables = Description(framework="torch", rows=specs).sparse_tables(0)
    keys = keys_of(IDS.numpy())
    return {name: torch.from_numpy(initial_rows(spec, keys)) for name, spec in tables.items()}


def on_torch(model: nn.Module) -> Clicks:
    """Return `on_rows` for plain PyTorch, with the initial weights of ``model``."""

    def create(kind: str, *arguments: Any, **options: Any) -> nn.Module:
        return getattr(nn, kind)(WORDS, *arguments, sparse=True, **options)

    plain = Clicks(create, torch.arange(WORDS))
    plain.head.load_state_dict(model.head.state_dict())
    for name, weights in initial_weights(model).items():
        module = plain.get_submodule(name)
        module.weight.data = weights
        if module.padding_idx is not None:
            weights[0] = 0
    return plain


def fit(model: nn.Module, batches: Any) -> list[float]:
    optimizer = optim.Adam(model.parameters(), 0.01)
    losses = []
    training = paramserver.torch.prepare(model, optimizer, microbatches=3)
    for batch in training.steps(batches):
        optimizer.zero_grad()
        for x, y in batch:
            training.backward(cross_entropy(model(x), y))
        optimizer.step()
        losses.append(float(batch.loss))
    return losses


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_training_matches_pytorch(name: str) -> None:
    ours, theirs = OPTIMIZERS[name]
    model = on_rows(ours)
    loader = words()
    reference = on_torch(model)
    start = initial_weights(model)
    batches = [*loader, *loader]
    dense = optim.Adam(reference.head.parameters(), 0.01)
    sparse = theirs([*reference.pair.parameters(), *reference.bags.parameters()])
    losses = []
    for x, y in batches:
        reference.zero_grad()
        (loss := cross_entropy(reference(x), y)).backward()
        dense.step()
        sparse.step()
        losses.append(loss.item())

    assert fit(model, batches) == pytest.approx(losses, abs=1e-5)
    assert (model.head.weight - reference.head.weight).abs().max() < 1e-5
    x = loader.dataset.tensors[0]
    seen = {"pair": x[:, :3][x[:, :3] > 0], "bags.sum": x[x % 3 > 0], "bags.mean": x[x > 0]}
    assert not torch.equal(start["pair"][:, :2], start["bags.mean"])
    for table, used in seen.items():
        ids, rows = model.get_submodule(table).rows()
        used = used.unique()
        expected = reference.get_submodule(table).weight
        assert sorted(ids.tolist()) == sorted(IDS[used].tolist())
        expected_rows = expected[used][IDS[used].argsort()]
        assert (rows[ids.argsort()] - expected_rows).abs().max() < 1e-5
        assert (expected[used] - start[table][used]).abs().max() > 0.01
    assert (model(x) - reference(x)).abs().max() < 1e-5


def test_validation_stores_no_rows_and_the_result_is_saved_and_loaded(tmp_path: Path) -> None:
    model = on_rows(SGD)
    loader = words()
    x = loader.dataset[:40][0].index_fill(1, torch.tensor([0, 2]), WORDS - 1)
    fit(model, loader)
    expected = model(x)
    assert all(IDS[-1] not in module.rows()[0] for module in row_modules(model).values())
    assert not model.pair(IDS[-1]).any()

    def is_mapped(tensor: torch.Tensor, path: Path) -> bool:
        lines = Path("/proc/self/maps").read_text().splitlines()
        spans = [line.split()[0].split("-") for line in lines if line.endswith(str(path))]
        return any(int(start, 16) <= tensor.data_ptr() < int(stop, 16) for start, stop in spans)

    file = tmp_path / "model.safetensors"
    saved = tmp_path / "model.pt"
    script_of(TORCH).state.save(tmp_path / "state", None)
    export_model(tmp_path / "state", file)
    assert "pair.weights" not in load_file(file)
    assert not any("pair.weights" in name for name in script_of(TORCH).state.checksums())
    rows = {name: module.rows() for name, module in row_modules(model).items()}
    add_rows(file, {name: coalesce(ids.numpy(), w.numpy()) for name, (ids, w) in rows.items()})
    torch.save(model.state_dict(), saved)
    loaded, best, lacking = (on_rows(SGD) for _ in range(3))
    loaded.load_state_dict(torch.load(saved, mmap=True))
    assert is_mapped(loaded.pair.rows()[1], saved)
    assert load_model(best, file) == []
    assert not is_mapped(best.pair.rows()[1], file), "the user may overwrite the file"
    for other in (loaded, best, copy.deepcopy(model)):
        assert torch.equal(other(x), expected)

    content = file.read_bytes()
    best.state_dict()["pair.weights"].zero_()
    assert not best.pair(IDS).any()
    assert file.read_bytes() == content
    damaged = tmp_path / "damaged.safetensors"
    row = load_file(file)["rows.pair.weights"][0].numpy()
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
    for one in (loaded, model):
        with pytest.raises(UserError, match="a gradient that nothing would apply"):
            one(x).sum().backward()
    with pytest.raises(UserError, match="load them into a new instance"):
        model.load_state_dict(loaded.state_dict())
    with pytest.raises(UserError, match="pair already has rows"):
        fit(loaded, loader)
    with pytest.raises(UserError, match=r"creates those at the first prepare\(\)"):
        fit(on_rows(SGD), loader)


def steps(model: nn.Module, *batches: list[int], body: Any = None, **options: Any) -> None:
    """Train for one step per list of ids; by default, the loss is the sum of their rows."""
    script_of.cache_clear()
    optimizer = options.pop("optimizer", None) or optim.SGD(model.parameters(), 0.5)
    before = options.pop("before", lambda _: optimizer.zero_grad())
    after = options.pop("after", lambda _: optimizer.step())
    training = paramserver.torch.prepare(model, optimizer, *options.pop("more", ()), **options)
    for batch in training.steps([torch.tensor([ids]) for ids in batches]):
        before(training.step)
        with contextlib.closing(iter(batch)) as microbatches:
            for ids in microbatches:
                training.backward(body(ids, training) if body else model(ids).sum())
        after(training.step)


def as_dict(module: Embedding) -> dict[int, float]:
    ids, rows = module.rows()
    return dict(zip(ids.tolist(), rows[:, 0].tolist(), strict=True))


def counter(**options: Any) -> Embedding:
    """Return a module whose rows count their gradients, downward in halves."""
    return Embedding(1, optimizer=SGD, init_scale=0, **options)


def test_a_model_of_only_embeddings_with_admission_and_expiry() -> None:
    model = nn.ModuleDict({"all": counter(), "frequent": counter(admit_after=2)})
    model["alias"] = model["all"]
    model["recent"] = counter(expire_after=2)

    def body(ids: torch.Tensor, training: Any) -> torch.Tensor:
        return sum(module(ids).sum() for module in model.values())

    steps(model, [1, 1, 2], [2, 3], [3], [3, 4], body=body, row_slices=3)
    assert as_dict(model["all"]) == {1: -2, 2: -2, 3: -3, 4: -1}
    assert as_dict(model["frequent"]) == {2: -0.5, 3: -1}
    assert as_dict(model["recent"]) == {3: -1.5, 4: -0.5}


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # by the compiler, at a graph break
def test_freezing_checkpointing_compiling_and_other_gradients() -> None:
    fixed = counter()
    model = nn.ModuleDict({name: counter() for name in ("late", "plain")})
    keys = torch.from_numpy(keys_of(np.array([7])).view(np.int64))
    fixed.load_state_dict({"anchor": torch.zeros(0), "keys": keys, "weights": torch.ones(1, 1) * 3})
    model["fixed"] = fixed.requires_grad_(False)
    compiled = torch.compile(lambda ids: model["late"](ids).sum(), backend="aot_eager")

    def body(ids: torch.Tensor, training: Any) -> torch.Tensor:
        loss = (checkpoint(model["plain"], ids, use_reentrant=False) * fixed(ids)).sum()
        torch.autograd.grad(loss, [model["plain"].anchor], retain_graph=True)
        return loss + compiled(ids)

    def before(step: int) -> None:
        model.zero_grad()
        model["late"].requires_grad_(step >= 1)

    steps(model, [7, 8], [7, 9], body=body, before=before)
    assert as_dict(model["late"]) == {7: -0.5, 9: -0.5}
    assert as_dict(model["plain"]) == {7: -3, 8: 0, 9: 0}
    assert as_dict(fixed) == {7: 3}


@pytest.mark.parametrize("kind", ["plain", "fused", "only rows"])
def test_rows_are_unscaled_and_skip_steps_with_the_other_parameters(kind: str) -> None:
    model = nn.ModuleDict({"ids": counter()})
    dense = model.dense = nn.Parameter(torch.zeros(0 if kind == "only rows" else 1))
    optimizer = optim.SGD(model.parameters(), 0.5, fused=kind == "fused")
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)

    def body(ids: torch.Tensor, training: Any) -> torch.Tensor:
        rows = model["ids"](ids).sum() * (3e38 if training.step == 1 else 1)
        return scaler.scale(rows + dense.sum() * (3e38 if training.step == 2 else 1))

    def after(_: int) -> None:
        scaler.step(optimizer)
        scaler.update()

    steps(model, [0], [1], [2], [3], body=body, after=after, optimizer=optimizer, more=[scaler])
    if kind == "only rows":
        assert (as_dict(model["ids"]), scaler.get_scale()) == ({0: -0.5, 2: -0.5, 3: -0.5}, 4)
    else:
        assert (as_dict(model["ids"]), scaler.get_scale()) == ({0: -0.5, 3: -0.5}, 2)
        assert dense.item() == -1


def test_rows_follow_the_optimizers_calls() -> None:
    model = counter()
    seen = []
    optimizer = optim.SGD(model.parameters(), 0.5)

    def after(step: int) -> None:
        if step != 1:
            optimizer.step()
        seen.append(model(torch.tensor(5)).item())

    steps(model, [5], [5], [5], optimizer=optimizer, after=after)
    assert seen == [-0.5, -0.5, -1]
    with pytest.raises(UserError, match="cannot be accumulated over steps"):
        steps(counter(), [1], [2], before=lambda _: None, after=lambda _: None)
    with pytest.raises(ParamserverError, match="the gradient of embedding has NaN or infinity"):
        steps(one := counter(), [1], body=lambda ids, _: one(ids).sqrt().sum())

    both = nn.ModuleList([counter(), counter()])
    first, second = (optim.SGD(module.parameters()) for module in both)
    with pytest.raises(UserError, match="second update of the rows in step 0"):
        steps(
            both,
            [1],
            body=lambda ids, _: (both[0](ids) + both[1](ids)).sum(),
            after=lambda _: (first.step(), both[0](torch.tensor(1)), second.step()),
            optimizer=first,
            more=[second],
        )


def one_behind(model: nn.Module, kept: list[Any], ids: torch.Tensor, _: Any) -> torch.Tensor:
    previous = kept.pop() if kept else model(ids)
    kept.append(model(ids))
    return previous.sum()


LOOPS: dict[str, Callable[[Any], Any]] = {
    "not part of the model, or is a copy": lambda model: partial(
        lambda teacher, ids, _: (model(ids) - teacher(ids).detach()).sum(), copy.deepcopy(model)
    ),
    "leave the backward pass to": lambda model: (
        lambda ids, _: model(ids).sum().backward() or model(ids).sum()
    ),
    "returned before this microbatch": lambda model: partial(one_behind, model, []),
    "int64 or int32 ids, not torch.float32": lambda model: lambda ids, _: model(ids.float()),
}


@pytest.mark.parametrize("message", LOOPS)
def test_wrong_loops_are_refused(message: str) -> None:
    model = counter()
    with pytest.raises(UserError, match=message):
        steps(model, [1], [2], body=LOOPS[message](model))
    assert 2 not in as_dict(model)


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
def test_a_run_is_bit_identical_under_faults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The main worker dies before an optimizer's step, then a shard dies, and the run is resumed."""
    monkeypatch.setenv("RESULT", str(tmp_path / "calm.pt"))
    calm, losses = torch_rows.train()
    expected = calm.state_dict()
    assert 10 < len(calm.pair.rows()[0]) < WORDS / 2

    gate = Gate(tmp_path / "gate", 8)
    script = torch_rows.__file__
    command = ("paramserver", "run", "--cpus", "1")
    env = {"RESULT": str(tmp_path / "run.pt")}
    options = ("--json", "--workers", "3", "--shards", "2", "--output", "out")
    with Running(*command, *options, script, cwd=tmp_path, **env, **gate.env) as running:
        running.wait_until(lambda: bool(gate.arrived()), PATIENCE)
        os.kill(running.children()["shard-0"], signal.SIGKILL)
        gate.move(100)
        running.finish(PATIENCE)
    assert "resume me" in running.stderr
    assert (tmp_path / "killed").exists()
    done = run(
        *command, "--peers", "1", "--resume", "out", script, cwd=tmp_path, seconds=PATIENCE, **env
    )
    assert done.returncode == 0, done.stderr
    assert "after 19 steps" in done.stderr  # the last boundary lies before the last step
    done = run("paramserver", "runs", "export", "./out", cwd=tmp_path, seconds=PATIENCE)
    assert done.returncode == 0, done.stderr

    saved, reported = torch.load(tmp_path / "run.pt")
    assert reported == losses
    torch.testing.assert_close(saved, expected, rtol=0, atol=0)
    for name in ("model", "step-30"):
        load_model(loaded := torch_rows.bounded(), tmp_path / f"out/{name}.safetensors")
        torch.testing.assert_close(loaded.state_dict(), expected, rtol=0, atol=0)


def test_the_example_runs_with_plain_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(ROOT / "examples/pytorch_recommender.py"))
    (accuracy,) = re.findall(r"600 users, accuracy ([\d.]+)", capsys.readouterr().out)
    assert float(accuracy) > 0.85
