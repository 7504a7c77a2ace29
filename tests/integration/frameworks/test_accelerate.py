"""An accelerate script computes what it does in one process, bit-identically on any workers."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy
from torch.optim import SGD

import paramserver.torch
from paramserver.accelerate import Accelerator
from paramserver.errors import UserError
from tests.harness.previews import long_except, results_of_newcomers
from tests.harness.scripts import SavingGroup, new_script, script_with, train, train_with_faults
from tests.integration.frameworks import accelerate_patterns
from tests.integration.frameworks.accelerate_patterns import (
    PATTERNS,
    Plain,
    execute,
    loader,
    mlp,
    reset,
)

pytestmark = pytest.mark.timeout(900)

SCRIPT = Path(accelerate_patterns.__file__)


@contextlib.contextmanager
def one_thread() -> Iterator[None]:
    """Compute with as many threads as each worker has, since rounding depends on their number."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture(autouse=True)
def script(tmp_path: Path) -> Iterator[None]:
    reset()
    torch.manual_seed(0)
    with contextlib.chdir(tmp_path), one_thread(), new_script():
        yield
    reset()


def alone(name: str, group: SavingGroup | None = None) -> Any:
    with new_script(group):
        return execute(name)


def results(directory: Path, name: str) -> list[Any]:
    return [torch.load(path) for path in directory.glob(f"{name}-*.pt")]


def files(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def prepared(**options: Any) -> Any:
    accelerator = Accelerator(cpu=True, **options)
    model = mlp()
    return accelerator, *accelerator.prepare(model, SGD(model.parameters(), 0.1), loader())


@pytest.mark.parametrize("name", PATTERNS)
def test_a_pattern_gives_the_result_of_accelerate(name: str) -> None:
    tolerance = 0.01 if name == "bfloat16" else 1e-5
    torch.testing.assert_close(alone(name), execute(name, Plain), rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("name", PATTERNS)
def test_a_worker_that_starts_at_a_boundary_ends_with_the_same_bits(
    name: str, tmp_path: Path
) -> None:
    expected = alone(name, group := SavingGroup(tmp_path))
    for index in (2, 5, -1):
        found = alone(name, SavingGroup(start=group.saved[index]))
        torch.testing.assert_close(
            found, expected, rtol=0, atol=0, msg=f"boundary {index}: {{}}".format
        )


def test_a_worker_that_starts_in_the_last_phase_skips_the_earlier_ones(tmp_path: Path) -> None:
    def phases(group: SavingGroup) -> Any:
        with new_script(group):
            execute("accumulate")
            execute("stream")
            assert Accelerator(cpu=True).is_main_process  # this phase now has a main set-up
            return execute("seedable_sampler")

    expected = phases(group := SavingGroup(tmp_path, every=5))
    torch.testing.assert_close(phases(SavingGroup(start=group.saved[-1])), expected, rtol=0, atol=0)


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> tuple[Any, Path, list[str]]:
    """The result and the output directory of "saving" in one process, and accelerate's own files."""
    with contextlib.chdir(tmp_path_factory.mktemp("plain")):
        execute("saving", Plain)
        names = files(Path("output"))
    with contextlib.chdir(directory := tmp_path_factory.mktemp("alone")), one_thread():
        return alone("saving"), directory / "output", names


def check_saving(directory: Path, references: tuple[Any, Path, list[str]]) -> None:
    expected, output, names = references
    found = results(directory, "saving")
    torch.testing.assert_close(found, [expected] * len(found), rtol=0, atol=0)
    assert found[0][0]["visits"].tolist() == [5 / 16] * 160
    assert (directory / "output/steps").read_text().split()[-1] == "49"
    assert (directory / "output/result").read_text() == "7.0 50"
    assert files(directory / "output") == names
    for name in (name for name in names if name.endswith(".safetensors")):
        weights = [load_file(one / name) for one in (directory / "output", output)]
        torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.usefixtures("no_orphans")
def test_main_loads_the_weights_and_main_only_average_and_all_patterns_on_three_workers(
    tmp_path: Path, references: Any
) -> None:
    """The main worker is killed. Most patterns have two microbatches, so one worker has none."""
    (tmp_path / "kill_in_step_42").touch()
    train(tmp_path, "--workers", "3", "--shards", "1", str(SCRIPT), "saving", *PATTERNS)
    assert not list(tmp_path.glob("kill_*"))
    check_saving(tmp_path, references)
    for name in PATTERNS:
        found = results(tmp_path, name)
        assert found
        torch.testing.assert_close(
            found, [alone(name)] * len(found), rtol=0, atol=0, msg=f"{name}: {{}}".format
        )


@pytest.mark.long  # the rollback at a barrier is also tested with NumPy scripts
@pytest.mark.usefixtures("no_orphans")
def test_a_checkpoint_before_a_barrier_is_written_although_its_writer_dies(
    tmp_path: Path, references: Any
) -> None:
    (tmp_path / "kill_while_saving_50").touch()
    train(tmp_path, "--workers", "2", "--shards", "1", str(SCRIPT), "saving")
    assert not list(tmp_path.glob("kill_*"))
    check_saving(tmp_path, references)


@pytest.mark.long  # an earlier test kills workers, and test_torch_runs.py joins and resumes
@pytest.mark.usefixtures("no_orphans")
def test_kills_a_newcomer_and_a_resume_change_no_bit_and_no_file(
    tmp_path: Path, references: Any
) -> None:
    result = train_with_faults(tmp_path, SCRIPT, "saving")
    assert (result["steps"], result["examples"]) == (50, 800)
    check_saving(tmp_path, references)


def test_a_plain_accelerate_loader_trains_in_the_loop_of_paramserver_torch(
    tmp_path: Path,
) -> None:
    def fit(*, wrapped: bool, group: SavingGroup) -> Any:
        torch.manual_seed(0)
        model = mlp()
        objects = model, SGD(model.parameters(), 0.1), loader()
        model, optimizer, data = Plain(cpu=True).prepare(*objects) if wrapped else objects
        with new_script(group):
            run = paramserver.torch.prepare(model, optimizer, microbatches=2)
            for _ in run.epochs(2):
                for batch in run.steps(data):
                    optimizer.zero_grad()
                    for x, y in batch:
                        run.backward(cross_entropy(model(x), y), weight=(y >= 0).sum())
                    optimizer.step()
        return model.state_dict()

    expected = fit(wrapped=False, group=SavingGroup())
    found = fit(wrapped=True, group=(group := SavingGroup(tmp_path)))
    joined = fit(wrapped=True, group=SavingGroup(start=group.saved[7]))
    torch.testing.assert_close([found, joined], [expected] * 2, rtol=0, atol=0)


@pytest.mark.parametrize("microbatches", [None, 5])
def test_accumulation_keeps_one_running_sum_unless_the_microbatches_are_fixed(
    microbatches: int | None,
) -> None:
    accelerator, *_ = prepared(gradient_accumulation_steps=5, microbatches=microbatches)
    splitter = accelerator.run._context.splitter
    assert splitter.keeps_batches_whole
    assert splitter.has_fixed_order == (microbatches is not None)


def test_the_step_has_the_loss_and_the_metrics_of_all_its_batches() -> None:
    accelerator, model, _, data = prepared(gradient_accumulation_steps=5)
    assert len(accelerator.steps(data)) == 1
    for step in accelerator.steps(data):
        for x, y in step:
            # A metric may be a part of the graph, and PyTorch warns if float() gets such a tensor.
            accelerator.run.log(first=x[:, 0].mean().requires_grad_())
            accelerator.backward(cross_entropy(model(x), y) * 0 + 3)
    assert (step.size, step.loss) == (41, pytest.approx(3))
    first = data.dataset.tensors[0][:, 0].mean().item()
    assert step.metrics["first"] == pytest.approx(first, abs=1e-6)


def test_microbatches_are_on_the_device_of_their_loader() -> None:
    accelerator, model, _, data = prepared()
    data.device = torch.float64  # which `Tensor.to` takes too, and which every machine has
    devices = set()
    for step in accelerator.steps(data):
        for x, _ in step:
            devices.add(x.dtype)
            accelerator.backward(model(x.float()).mean())
    assert devices == {torch.float64}


def test_a_script_resumes_from_its_own_checkpoint(tmp_path: Path) -> None:
    def fit(done: int, group: SavingGroup) -> Any:
        torch.manual_seed(0)
        with new_script(group):
            accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
            model = mlp()
            model, optimizer, data = accelerator.prepare(
                model, SGD(model.parameters(), 0.1, 0.9), loader(shuffle=False)
            )
            if done:
                accelerator.load_state(f"step_{done}")
                data = accelerator.skip_first_batches(data, 2 * done)
            for step in accelerator.steps(data):
                for x, y in step:
                    accelerator.backward(cross_entropy(model(x), y) * (step.index + 1))
                optimizer.step()
                optimizer.zero_grad()
                if accelerator.is_main_process:
                    accelerator.save_state(f"step_{step.index + 1}")
        return model.state_dict()

    expected = fit(0, SavingGroup())
    found = [fit(1, group := SavingGroup(tmp_path))]
    # A joining worker may also find a later checkpoint than the run did.
    found += [fit(done, SavingGroup(start=group.saved[1])) for done in (1, 2, 3)]
    torch.testing.assert_close(found, [expected] * 4, rtol=0, atol=0)


@pytest.mark.parametrize("accumulates", [False, True])
@pytest.mark.parametrize("has_run", [False, True])
def test_a_flat_loop_is_told_what_to_change(accumulates: bool, has_run: bool) -> None:
    accelerator, model, _, data = prepared()
    if has_run:
        accelerator.run.epochs(1)
    x, y = next(iter(data))
    with (
        pytest.raises(UserError, match=r"accelerator.steps\(loader\).*for batch in step"),
        accelerator.accumulate(model) if accumulates else contextlib.nullcontext(),
    ):
        accelerator.backward(cross_entropy(model(x), y))


@pytest.mark.parametrize("name", ["step", "clip", "log", "save", "wait", "check_trigger"])
def test_what_belongs_to_a_step_is_refused_in_a_microbatch(name: str) -> None:
    accelerator, model, optimizer, data = prepared()
    actions = {
        "step": optimizer.step,
        "clip": lambda: accelerator.clip_grad_norm_(model.parameters(), 1.0),
        "log": lambda: accelerator.log({}),
        "save": lambda: accelerator.save_state("saved"),
        "wait": accelerator.wait_for_everyone,
        "check_trigger": accelerator.check_trigger,
    }
    with pytest.raises(UserError, match=f"{name}.* after"):  # noqa: PT012
        for step in accelerator.steps(data):
            for x, _ in step:
                accelerator.backward(model(x).mean())
                actions[name]()


@pytest.mark.parametrize("flag", ["is_main_process", "is_local_main_process"])
def test_only_the_scripts_own_read_makes_a_new_main_worker_repeat_the_set_up(flag: str) -> None:
    group = SavingGroup()
    with new_script(group), mock.patch.object(group, "require_main_setup") as require:
        accelerator, *_ = prepared()
        accelerator.init_trackers("test")
        accelerator.log({})
        accelerator.print()
        require.assert_not_called()
        assert getattr(accelerator, flag)
        require.assert_called()


def test_a_loss_that_is_no_mean_keeps_its_batches_whole() -> None:
    group = SavingGroup()
    group.microbatches = 3
    torch.testing.assert_close(
        alone("in_batch_negatives", group), execute("in_batch_negatives", Plain)
    )


def test_a_sole_worker_takes_local_steps() -> None:
    with script_with("train.local_steps=2"):
        accelerator, model, optimizer, data = prepared(gradient_accumulation_steps=2)
        for step in accelerator.steps(data):
            for x, y in step:
                accelerator.backward(cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
    assert accelerator.run.step == 3


def test_validation_can_be_shared() -> None:
    accelerator, _, _, data = prepared()
    assert accelerator.run.evaluate(data, lambda batch: len(batch[0])) == [9, 9, 9, 9, 5]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"fsdp_plugin": object()}, "FSDP"),
        ({"deepspeed_plugin": object()}, "DeepSpeed"),
        ({"microbatches": 4, "gradient_accumulation_steps": 2}, "microbatches="),
    ],
)
def test_unsupported_settings_are_refused(options: Any, message: str) -> None:
    with pytest.raises(UserError, match=message):
        Accelerator(cpu=True, **options)


def test_a_model_that_is_split_over_devices_is_refused() -> None:
    accelerator, model, *_ = prepared()
    model.hf_device_map = {"0": "cpu", "2": "disk"}
    with pytest.raises(UserError, match="split over devices"):
        accelerator.run.epochs(1)


@pytest.mark.parametrize(("arguments", "expected"), [([], "first"), (["--out=second"], "second")])
def test_a_new_main_worker_continues_in_the_first_directory_unless_an_argument_names_another(
    arguments: list[str], expected: str, tmp_path: Path
) -> None:
    def fit(directory: str, group: SavingGroup) -> Any:
        torch.manual_seed(0)
        with new_script(group):
            accelerator, model, _, data = prepared(project_dir=directory, log_with="tensorboard")
            accelerator.init_trackers("logs")
            for step in accelerator.steps(data):
                for x, y in step:
                    accelerator.backward(cross_entropy(model(x), y))
            (tracker,) = accelerator.trackers
            tracker.finish()
        return accelerator.project_dir, tracker.logging_dir

    group = SavingGroup(tmp_path)
    fit("first", group)
    with mock.patch("sys.argv", ["train.py", *arguments]):
        assert fit("second", SavingGroup(start=group.saved[2])) == (expected, f"{expected}/logs")


@pytest.mark.parametrize("name", long_except("accumulate", PATTERNS))
def test_a_newcomer_that_gets_ready_from_a_preview_ends_with_the_same_bits(
    name: str, tmp_path: Path
) -> None:
    expected, results = results_of_newcomers(tmp_path, lambda group: alone(name, group))
    for found in results:
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
