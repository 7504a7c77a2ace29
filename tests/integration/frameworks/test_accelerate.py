"""An accelerate script computes what it does in one process, bit-identically on any workers."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy
from torch.optim import SGD

import paramserver.torch
from paramserver.accelerate import Accelerator
from paramserver.errors import UserError
from tests.harness.scripts import SavingGroup, new_script, script_with, train, train_with_faults
from tests.integration.frameworks import accelerate_patterns
from tests.integration.frameworks.accelerate_patterns import (
    PATTERNS,
    execute,
    loader,
    mlp,
    plain,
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
    """Run a pattern in a thread, so that the test's own variables are not part of its state."""
    with new_script(group), ThreadPoolExecutor(1) as pool:
        return pool.submit(execute, name).result()


def results(directory: Path, name: str) -> list[Any]:
    return [torch.load(path) for path in directory.glob(f"{name}-*.pt")]


def files(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def prepared(**options: Any) -> Any:
    accelerator, model = Accelerator(cpu=True, **options), mlp()
    return accelerator, *accelerator.prepare(model, SGD(model.parameters(), 0.1), loader())


@pytest.mark.parametrize("name", PATTERNS)
def test_a_pattern_gives_the_result_of_accelerate(name: str) -> None:
    tolerance = 0.01 if name == "bfloat16" else 1e-5
    torch.testing.assert_close(alone(name), execute(name, plain), rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("name", PATTERNS)
def test_a_worker_that_starts_at_a_boundary_ends_with_the_same_bits(
    name: str, tmp_path: Path
) -> None:
    expected = alone(name, group := SavingGroup(tmp_path))
    for index in (2, 5, 7, -1):
        found = alone(name, SavingGroup(start=group.saved[index]))
        torch.testing.assert_close(
            found, expected, rtol=0, atol=0, msg=f"boundary {index}: {{}}".format
        )


def test_a_worker_that_starts_in_the_last_phase_skips_the_earlier_ones(tmp_path: Path) -> None:
    def phases(group: SavingGroup) -> Any:
        with new_script(group), ThreadPoolExecutor(1) as pool:
            return list(pool.map(execute, PATTERNS))[-1]

    expected = phases(group := SavingGroup(tmp_path, every=5))
    torch.testing.assert_close(phases(SavingGroup(start=group.saved[-1])), expected, rtol=0, atol=0)


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> tuple[Any, Path, list[str]]:
    """The result and the output directory of "saving" in one process, and accelerate's own files."""
    with contextlib.chdir(tmp_path_factory.mktemp("plain")):
        execute("saving", plain)
        names = files(Path("output"))
    with contextlib.chdir(directory := tmp_path_factory.mktemp("alone")), one_thread():
        return alone("saving"), directory / "output", names


def check_saving(directory: Path, references: tuple[Any, Path, list[str]]) -> None:
    expected, output, names = references
    found = results(directory, "saving")
    torch.testing.assert_close(found, [expected] * len(found), rtol=0, atol=0)
    assert found[0][0]["visits"].tolist() == [5 / 16] * 160
    assert (directory / "output/steps").read_text().split() == [str(i) for i in range(1, 51)]
    assert files(directory / "output") == names
    for name in (name for name in names if name.endswith(".safetensors")):
        weights = [load_file(one / name) for one in (directory / "output", output)]
        torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.usefixtures("no_orphans")
def test_three_workers_have_the_bits_of_one_also_after_kills_in_a_step_and_in_saving(
    tmp_path: Path, references: Any
) -> None:
    """Most patterns have two microbatches, so one worker has none."""
    (tmp_path / "kill_in_step_42").touch()
    (tmp_path / "kill_while_saving_46").touch()
    train(tmp_path, "--workers", "3", "--shards", "1", str(SCRIPT), *PATTERNS, "saving")
    assert not list(tmp_path.glob("kill_*"))
    check_saving(tmp_path, references)
    for name in PATTERNS:
        torch.testing.assert_close(
            results(tmp_path, name), [alone(name)] * 3, rtol=0, atol=0, msg=f"{name}: {{}}".format
        )


@pytest.mark.long  # the previous test kills workers, and test_torch_runs.py joins and resumes
@pytest.mark.usefixtures("no_orphans")
def test_kills_a_late_joiner_and_a_resume_change_no_bit_and_no_file(
    tmp_path: Path, references: Any
) -> None:
    result = train_with_faults(tmp_path, SCRIPT, "saving")
    assert (result["steps"], result["examples"]) == (50, 800)
    assert (tmp_path / "set_up").read_text().split() == ["once"] * 2  # the run, and the resumed one
    check_saving(tmp_path, references)


def test_objects_of_a_plain_accelerator_train_in_the_loop_of_paramserver_torch(
    tmp_path: Path,
) -> None:
    def fit(*, wrapped: bool, group: SavingGroup) -> Any:
        torch.manual_seed(0)
        model = mlp()
        objects = model, SGD(model.parameters(), 0.1), loader()
        model, optimizer, data = plain(cpu=True).prepare(*objects) if wrapped else objects
        with new_script(group):
            run = paramserver.torch.prepare(model, optimizer, microbatches=2)
            for _ in run.epochs(2):
                for batch in run.steps(data):
                    optimizer.zero_grad()
                    for x, y in batch:
                        run.backward(cross_entropy(model(x), y))
                    optimizer.step()
        return model.state_dict()

    with ThreadPoolExecutor(1) as pool:
        expected = pool.submit(fit, wrapped=False, group=SavingGroup()).result()
        found = pool.submit(fit, wrapped=True, group=(group := SavingGroup(tmp_path))).result()
        joined = pool.submit(fit, wrapped=True, group=SavingGroup(start=group.saved[7])).result()
    torch.testing.assert_close([found, joined], [expected] * 2, rtol=0, atol=0)


def test_the_step_has_the_loss_and_the_metrics_of_all_its_batches() -> None:
    accelerator, model, _, data = prepared(gradient_accumulation_steps=5)
    for x, y in data:
        with accelerator.accumulate(model):
            accelerator.run.log(first=x[:, 0].mean())
            accelerator.backward(cross_entropy(model(x), y) * 0 + 3)
    assert (accelerator.batch.size, accelerator.batch.loss) == (41, pytest.approx(3))
    first = data.dataset.tensors[0][:, 0].mean().item()
    assert accelerator.batch.metrics["first"] == pytest.approx(first, abs=1e-6)


def test_a_script_resumes_from_its_own_checkpoint(tmp_path: Path) -> None:
    def fit(directory: str | None, group: SavingGroup) -> Any:
        torch.manual_seed(0)
        with new_script(group):
            accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=2), mlp()
            model, optimizer, data = accelerator.prepare(
                model, SGD(model.parameters(), 0.1, 0.9), loader(shuffle=False)
            )
            if directory:
                accelerator.load_state(directory)
                data = accelerator.skip_first_batches(data, 2)
            for step, (x, y) in enumerate(data):
                with accelerator.accumulate(model):
                    accelerator.backward(cross_entropy(model(x), y))
                    optimizer.step()
                    optimizer.zero_grad()
                if accelerator.sync_gradients and accelerator.is_main_process and not directory:
                    accelerator.save_state(f"batch_{step}")
        return model.state_dict()

    with ThreadPoolExecutor(1) as pool:
        expected = pool.submit(fit, None, SavingGroup()).result()
        found = pool.submit(fit, "batch_1", group := SavingGroup(tmp_path)).result()
        joined = pool.submit(fit, "batch_1", SavingGroup(start=group.saved[1])).result()
        torch.testing.assert_close([found, joined], [expected] * 2, rtol=0, atol=0)
        with pytest.raises(UserError, match=r"'batch_3', but the run began with 'batch_1'"):
            pool.submit(fit, "batch_3", SavingGroup(start=group.saved[1])).result()


def test_a_loop_is_checked_before_its_first_step() -> None:
    accelerator, model, optimizer, data = prepared()
    unprepared, total_loss = torch.optim.lr_scheduler.StepLR(optimizer, 1), 0.0
    with pytest.raises(UserError, match=r"`total_loss`.*unprepared.step\(\) under"):  # noqa: PT012
        for x, y in data:
            loss = cross_entropy(model(x), y)
            total_loss += loss.item()
            accelerator.backward(loss)
            optimizer.step()
            unprepared.step()
    assert total_loss == 0


def test_a_function_that_adds_up_microbatches_is_refused() -> None:
    accelerator, model, _, data = prepared()
    seen = []

    def loss_of(x: Any) -> Any:
        seen.append(len(x))
        return model(x).mean()

    with pytest.raises(UserError, match=r"`seen`.* only seen this worker's"):  # noqa: PT012
        for x, _ in data:
            accelerator.backward(loss_of(x))


def test_a_method_that_counts_microbatches_is_refused() -> None:
    accelerator, model, _, data = prepared()

    class Annealing:
        calls = 0

        def loss_of(self, x: Any) -> Any:
            self.calls += 1
            return model(x).mean() / self.calls

        def train(self) -> None:
            for _ in range(2):
                for x, _ in data:
                    accelerator.backward(type(self).loss_of(self, x))  # hidden from the source

    with pytest.raises(UserError, match=r"each microbatch changes self\.calls"):
        Annealing().train()


def test_a_backward_pass_that_the_check_cannot_see_is_refused() -> None:
    accelerator, model, _, data = prepared()

    def step(x: Any, y: Any) -> None:
        accelerator.backward(cross_entropy(model(x), y))

    with pytest.raises(UserError, match="in the body of a `for` loop"):  # noqa: PT012
        for batch in data:
            step(*batch)


def test_a_batch_without_a_backward_pass_is_refused() -> None:
    accelerator, model, _, data = prepared()
    with pytest.raises(UserError, match="for every batch"):  # noqa: PT012
        for x, y in data:
            if len(x) > 100:
                accelerator.backward(cross_entropy(model(x), y))


@pytest.mark.parametrize(
    "wrap", [lambda data: islice(data, 2), lambda data: zip(data, range(9), strict=False)]
)
def test_an_iterator_that_would_count_microbatches_is_refused(wrap: Any) -> None:
    accelerator, model, _, data = prepared()
    with pytest.raises(UserError, match=r"only enumerate\(\) or tqdm\(\)"):  # noqa: PT012
        for batch in wrap(data):
            accelerator.backward(model(batch).mean())


def test_gathering_a_part_of_a_batch_is_refused() -> None:
    accelerator, model, _, data = prepared()
    with pytest.raises(UserError, match=r"gather\(\) would get only a part"):  # noqa: PT012
        for x, _ in data:
            negatives = accelerator.gather_for_metrics(x)
            accelerator.backward(model(x - negatives).mean())


def test_local_steps_of_a_sole_worker_see_the_loss_of_the_last_round() -> None:
    with script_with("mode=diloco", "train.local_steps=2"):
        accelerator, model, optimizer, data = prepared(gradient_accumulation_steps=2)
        for x, y in data:
            with accelerator.accumulate(model):
                loss = cross_entropy(model(x), y)
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
    assert accelerator.run.step == 3
    assert loss.item() == pytest.approx(2 * accelerator.batch.loss.item())


def test_validation_can_be_shared() -> None:
    accelerator, _, _, data = prepared()
    assert accelerator.run.evaluate(data, lambda batch: len(batch[0])) == [9, 9, 9, 9, 5]


def test_a_summed_loss_is_refused() -> None:
    accelerator, model, _, data = prepared(microbatches=2)
    with pytest.raises(UserError, match='reduction="sum"'):  # noqa: PT012
        for x, _ in data:
            accelerator.backward(model(x).square().sum())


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
