"""A prepared ``Trainer`` computes what the plain one does, and is bit-identical under faults."""

from __future__ import annotations

import gc
import json
import re
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from accelerate.state import GradientState, ThreadLocalSharedDict
from safetensors.torch import load_file
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.integrations import TensorBoardCallback

import paramserver.transformers
from nodes.frameworks.loop import run as run_module
from paramserver.errors import UserError
from tests.harness.gate import Gate
from tests.harness.previews import results_of_newcomers
from tests.harness.process import Running
from tests.harness.script_threads import Threads
from tests.harness.scripts import PATIENCE, THREADS, SavingGroup, new_script, script_with
from tests.harness.scripts import train as run_to_end
from tests.integration.frameworks import trainer_cases as cases
from tests.integration.frameworks.trainer_cases import CASES, EXAMPLES, eventful, prepare, train

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:.*is multi-threaded, use of fork"),
]


@pytest.fixture(autouse=True)
def script(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Compute with as many threads as each worker has, since rounding depends on their number."""
    monkeypatch.setenv("CI", "true")  # or TRL would send telemetry
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    with new_script():
        yield
    torch.set_num_threads(threads)


def alone(
    create: Callable[[], Any],
    group: SavingGroup | None = None,
    prepare: Any = prepare,
    **options: Any,
) -> Any:
    """Train in a thread, so that the test's own variables are not part of the script's state."""
    with new_script(group), ThreadPoolExecutor(1) as pool:
        return pool.submit(lambda: train(prepare(create()), **options)).result()


def files(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def assert_identical(found: Any, expected: Any) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("name", CASES)
def test_a_case_gives_the_result_and_the_files_of_the_plain_trainer(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    expected = train(CASES[name](tmp_path / "plain"))
    weighted = partial(prepare, loss_weight=cases.LOSS_WEIGHTS.get(name))
    found = alone(lambda: CASES[name](tmp_path / "run"), prepare=weighted)
    assert "in the loop at" not in caplog.text  # so the batches were split
    for entry in (*expected["log"], *found["log"]):
        # Smaller batches have less padding, and TRL's means are over batches, not over tokens.
        for key in {"total_flos", "num_tokens", "entropy", "mean_token_accuracy"} & entry.keys():
            entry[key] = 0.0
    torch.testing.assert_close(found["log"], expected["log"], rtol=1e-4, atol=1e-6)
    torch.testing.assert_close(found["weights"], expected["weights"], rtol=0, atol=1e-3)
    assert files(tmp_path / "run") == files(tmp_path / "plain")


@pytest.mark.parametrize(
    "name",
    [
        "stream",
        "early_stopping",
        "eventful",
        # These only repeat it with other models. test_finetune_qlora.py resumes an adapter too.
        pytest.param("classifier", marks=pytest.mark.long),
        pytest.param("packed_lora", marks=pytest.mark.long),
    ],
)
def test_a_worker_that_starts_at_a_boundary_ends_with_the_same_bits(
    name: str, tmp_path: Path
) -> None:
    def create() -> Any:
        return (
            eventful(tmp_path / "out", 2) if name == "eventful" else CASES[name](tmp_path / "out")
        )

    group = SavingGroup(tmp_path)
    expected = alone(create, group)
    # These are the top, the middle and end of an epoch, the start of the next one, and the last two.
    for start in dict.fromkeys([*group.saved[0:5:4], *group.saved[7:9], *group.saved[-2:]]):
        assert_identical(alone(create, SavingGroup(start=start)), expected)


def test_the_metrics_of_a_subclass_cover_all_microbatches(tmp_path: Path) -> None:
    expected = train(cases.packed_lora(tmp_path))["log"]
    found = train(prepare(cases.packed_lora(tmp_path), microbatches=2))["log"]
    assert {"num_tokens", "entropy"} < expected[0].keys()
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-6)


def test_the_code_after_the_training_can_run_again(tmp_path: Path) -> None:
    class Ending(SavingGroup):
        def at_exit(self, save: Any) -> None:
            self.save = save

    def finish() -> Any:
        result = train(trainer := prepare(eventful(tmp_path / "out", 2)))
        group.save(tmp_path / "end")
        return result, trainer

    with new_script(group := Ending()), ThreadPoolExecutor(1) as pool:
        expected, _ = pool.submit(finish).result()
    again = alone(lambda: eventful(tmp_path / "out", 2), SavingGroup(start=tmp_path / "end"))
    assert_identical(again, expected)


@pytest.mark.parametrize("step", [3, 6])
def test_resume_from_checkpoint_changes_no_bit_also_for_a_newcomer(
    step: int, tmp_path: Path
) -> None:
    def create() -> Any:
        trainer = cases.language_model(tmp_path / "out", save_strategy="steps", save_steps=3)
        trainer.model.model.layers[0].self_attn.attention_dropout = 0.1
        return trainer

    whole = alone(create)
    group = SavingGroup(tmp_path)
    resumed = alone(create, group, resume_from_checkpoint=str(tmp_path / f"out/checkpoint-{step}"))
    assert_identical(
        [resumed["weights"], resumed["log"][:-1]], [whole["weights"], whole["log"][:-1]]
    )
    # By now, the last checkpoint is another one than the first worker has found.
    joined = alone(create, SavingGroup(start=group.saved[1]), resume_from_checkpoint=True)
    assert_identical(joined, resumed)
    with pytest.raises(UserError, match="started for 12 steps"):
        alone(
            lambda: cases.language_model(tmp_path, max_steps=20), SavingGroup(start=group.saved[1])
        )


def test_a_worker_saves_and_reports_only_once_it_is_the_main_one(tmp_path: Path) -> None:
    class Tracker(TensorBoardCallback):
        def on_train_begin(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
            events.append(f"begin {state.global_step}")

        def on_log(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
            events.append(f"log {state.global_step}")

    class Takeover(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
            assert args.should_save == state.is_world_process_zero == group.is_main
            assert trainer.accelerator.is_main_process == group.is_main
            group.is_main = state.global_step >= 2

    events: list[str] = []
    with new_script(group := SavingGroup()):
        group.is_main = False
        trainer = prepare(cases.language_model(tmp_path, max_steps=4, disable_tqdm=False))
        trainer.save_model()
        trainer.save_state()
        assert not files(tmp_path)
        trainer.add_callback(Tracker())
        trainer.add_callback(Takeover())
        train(trainer)
    assert events == ["begin 2", "log 3", "log 4", "log 4"]
    assert type(torch.load(tmp_path / "training_args.bin", weights_only=False)) is TrainingArguments


def test_a_worker_can_join_a_second_call_of_train(tmp_path: Path) -> None:
    def create() -> Any:
        trainer = prepare(eventful(tmp_path / "out", 1))
        trainer.train()
        return trainer

    group = SavingGroup(tmp_path)
    expected = alone(create, group, prepare=lambda trainer: trainer)
    found = alone(create, SavingGroup(start=group.saved[-3]), prepare=lambda trainer: trainer)
    assert_identical(found, expected)


@pytest.mark.parametrize("reader", ["library", "script", "callback"])
def test_only_the_scripts_reads_of_the_rank_are_set_up(reader: str, tmp_path: Path) -> None:
    class Opening(TrainerCallback):
        def on_train_begin(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
            assert reader != "callback" or state.is_world_process_zero

    with (
        new_script(group := SavingGroup()),
        mock.patch.object(group, "require_main_setup") as required,
    ):
        trainer = prepare(cases.language_model(tmp_path, max_steps=1, disable_tqdm=False))
        trainer.add_callback(Opening())
        trainer.evaluate()
        trainer.save_model()
        assert reader != "script" or trainer.is_world_process_zero()
        trainer.train()
    assert required.called == (reader != "library")


def test_a_checkpoint_is_written_while_there_is_no_main_worker(tmp_path: Path) -> None:
    with new_script(group := SavingGroup()):
        group.is_main = False
        prepare(cases.language_model(tmp_path, max_steps=1, save_strategy="steps")).train()
    assert {"model.safetensors", "optimizer.pt"} < {*files(tmp_path / "checkpoint-1")}


@pytest.mark.usefixtures("several_runs")
def test_trainer_saves_by_the_clock(tmp_path: Path) -> None:
    class Timed(TrainerCallback):
        """Sets flags at other steps in the main worker than in the others."""

        def on_train_begin(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
            self.is_main = state.is_world_process_zero

        def on_train_end(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
            assert self.is_main == state.is_world_process_zero

        def on_step_begin(self, _: Any, state: Any, control: Any, **__: Any) -> None:
            control.should_training_stop = state.global_step == 1 + 3 * state.is_world_process_zero

        def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
            control.should_save = state.global_step == 1 + state.is_world_process_zero

        def on_log(self, _: Any, state: Any, control: Any, **__: Any) -> None:
            control.should_evaluate = state.global_step == 3 and state.is_world_process_zero

        def on_evaluate(self, _: Any, state: Any, control: Any, **__: Any) -> None:
            control.should_save = state.is_world_process_zero

    def work(_: str) -> Any:
        trainer = prepare(cases.language_model(tmp_path / "out"))
        trainer.add_callback(Timed())
        return trainer.train().global_step

    workers = Threads(tmp_path, b=("prepare", 1)).run(work)
    assert [one.result() for one in workers.values()] == [5, 5]
    assert {path.name for path in (tmp_path / "out").iterdir()} == {"checkpoint-2", "checkpoint-3"}


@pytest.mark.usefixtures("several_runs")
def test_trainer_sampler_longer_than_its_length(tmp_path: Path) -> None:
    def work(_: str) -> Any:
        trainer = prepare(cases.sampler_longer_than_its_length(tmp_path / "out"))
        return trainer.train().global_step

    workers = Threads(tmp_path, b=("step", 3), c=("loop_end", 1), d=("epoch_start", 2)).run(work)
    assert [one.result() for one in workers.values()] == [12] * 4


class Evaluated(Trainer):
    """Lists its examples as TRL lists its metrics. ``on_batch`` sees this worker's own batches."""

    def __init__(self, directory: Path, on_batch: Callable[[], None], **options: Any) -> None:
        options |= {"eval_strategy": "steps", "eval_steps": 1, "max_steps": 2}
        args = cases.arguments(directory, per_device_eval_batch_size=2, **options)
        super().__init__(
            cases.llama(),
            args,
            cases.pad,
            cases.texts(),
            {"long": cases.texts(37), "short": cases.texts(5)},
            compute_metrics=self.record,
            preprocess_logits_for_metrics=lambda logits, _: logits[..., :30],
        )
        self.on_batch = on_batch
        self.seen: list[Any] = []
        self.predictions: list[Any] = []

    def compute_loss(self, model: Any, inputs: Any, **options: Any) -> Any:
        if not model.training:
            self.on_batch()
            self.seen += inputs["input_ids"][:, :2].tolist()
        return super().compute_loss(model, inputs, **options)

    def record(self, output: Any, compute_result: bool = True) -> dict[str, float]:
        inputs = output.inputs["input_ids"] if isinstance(output.inputs, dict) else output.inputs
        self.predictions.append((output.predictions, output.label_ids, inputs, compute_result))
        return {"largest": float(output.predictions.max())}


@pytest.mark.usefixtures("several_runs")
@pytest.mark.parametrize("way", ["shared", "by_batch", "too_large"])
def test_an_evaluation_is_shared_also_if_a_worker_dies_in_it(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each evaluation has 19 + 3 batches. The main worker dies in the first one."""
    # It tells the trainer which batch is the last, and would be common to the workers' threads.
    monkeypatch.setattr(GradientState, "_shared_state", ThreadLocalSharedDict())
    computed = Counter[str]()
    options = {}
    if way == "by_batch":
        options = {"batch_eval_metrics": True, "include_for_metrics": ["inputs"]}
    elif way == "too_large":  # only batches of short texts fit
        monkeypatch.setattr(run_module, "MAX_EVALUATED_BYTES", 16 * 2600)

    def work(name: str) -> Any:
        def on_batch() -> None:
            if (name, computed[name]) == ("a", 6):
                raise ConnectionError
            computed[name] += 1

        trainer = Evaluated(tmp_path / "out", on_batch, **options)
        return train(prepare(trainer) if name else trainer), trainer.predictions

    workers = Threads(tmp_path, b=("prepare", 1), c=("prepare", 1)).run(work)
    assert isinstance(workers["a"].exception(), ConnectionError)
    found = [workers[name].result() for name in "bc"]
    expected = work("")
    for result, _ in (*found, expected):
        del result["log"][-1]["total_flos"]  # smaller batches have less padding
    torch.testing.assert_close(found, [expected] * 2, rtol=1e-4, atol=1e-4)
    assert computed[""] == 44
    if way == "too_large":
        assert min(computed["b"], computed["c"]) > 30
    else:
        assert computed["a"] + computed["b"] + computed["c"] == 44


def test_a_meter_that_would_count_only_a_workers_own_batches_is_refused(tmp_path: Path) -> None:
    class Meter:
        def __init__(self) -> None:
            self.count = 0

    def count() -> None:
        trainer.meter.count += 1

    trainer: Any = Evaluated(tmp_path, count)
    trainer.meter = Meter()
    with new_script(), pytest.raises(UserError, match="meter"):
        train(prepare(trainer))


def test_trainer_newcomer_overwrites_fold(tmp_path: Path) -> None:
    def folds(group: SavingGroup) -> Any:
        with new_script(group):
            for fold in range(2):
                trainer = prepare(cases.language_model(tmp_path / "out", max_steps=2))
                gc.collect()  # the run saves earlier folds only while they are alive
                trainer.train()
                trainer.model.save_pretrained(tmp_path / f"fold{fold}")
        return (tmp_path / "fold0/model.safetensors").read_bytes()

    trained = folds(group := SavingGroup(tmp_path))
    (tmp_path / "fold1/model.safetensors").unlink()
    assert folds(SavingGroup(start=group.saved[-2])) == trained
    assert (tmp_path / "fold1/model.safetensors").exists()


def test_local_steps(tmp_path: Path) -> None:
    with script_with("train.local_steps=3"):
        result = train(prepare(eventful(tmp_path, 2)))
    assert sorted(result["seen"]) == sorted([*range(EXAMPLES)] * 2)


@pytest.mark.usefixtures("several_runs")
def test_local_steps_evaluate_and_save_the_mean_of_the_workers(tmp_path: Path) -> None:
    own: dict[int, list[Any]] = {}
    evaluated = {}
    trained_from = {}

    class Watch(TrainerCallback):
        def on_pre_optimizer_step(
            self, _: Any, state: Any, __: Any, model: Any, **___: Any
        ) -> None:
            trained_from[state.global_step] = model.lm_head.weight.detach().clone()

        def on_step_end(self, _: Any, state: Any, __: Any, model: Any, **___: Any) -> None:
            own.setdefault(state.global_step, []).append(model.lm_head.weight.detach().clone())

        def on_evaluate(self, _: Any, state: Any, __: Any, model: Any, **___: Any) -> None:
            evaluated[state.global_step] = model.lm_head.weight.detach().clone()

    def work(_: str) -> None:
        options = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps"}
        args = cases.arguments(tmp_path / "out", max_steps=3, save_steps=2, **options)
        trainer = Trainer(cases.llama(), args, cases.pad, cases.texts(), cases.texts(4))
        trainer.add_callback(Watch())
        prepare(trainer).train()

    threads = Threads(tmp_path, b=("prepare", 1))
    threads.take_local_steps("train.local_steps=auto")
    for worker in threads.run(work).values():
        worker.result()
    assert not torch.equal(*own[2])
    mean = sum(own[2]) / 2
    torch.testing.assert_close(evaluated[2], mean)
    saved = load_file(tmp_path / "out/checkpoint-2/model.safetensors")
    torch.testing.assert_close(saved["lm_head.weight"], mean)
    torch.testing.assert_close(trained_from[2], mean)


@pytest.mark.usefixtures("several_runs")
def test_local_steps_weigh_a_share_by_its_labels(tmp_path: Path) -> None:
    class Labelled(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.bias = torch.nn.Parameter(torch.zeros(2))

        def forward(self, labels: Any) -> Any:
            logits = self.bias.expand(labels.numel(), 2)
            return {"loss": torch.nn.functional.cross_entropy(logits, labels.flatten())}

    # A tenth of the examples have half of the labels, and those are of the class 1.
    labels = [[1] * 9 if index % 10 == 0 else [0] + [-100] * 8 for index in range(1600)]
    examples = [{"labels": torch.tensor(one)} for one in labels]

    def learn(_: str = "") -> float:
        options = {"optim": "sgd", "learning_rate": 0.5, "max_grad_norm": 0, "max_steps": 200}
        sizes = {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 1}
        args = cases.arguments(tmp_path / "out", **options, **sizes)
        prepare(Trainer(model := Labelled(), args, train_dataset=examples)).train()
        return model.bias.softmax(0)[1].item()

    threads = Threads(tmp_path, b=("prepare", 1))
    threads.take_local_steps("train.local_steps=2", "scale_learning_rate=false")
    found = threads.run(learn)["a"].result()
    # Batches of 8 have 0.36 of their labels in that class on average, and shares of 4 have 0.27.
    assert found == pytest.approx(0.36, abs=0.05)


@pytest.mark.usefixtures("several_runs")
def test_a_worker_with_local_steps_loads_only_its_share(tmp_path: Path) -> None:
    def work(_: str) -> tuple[int, int]:
        collated = []

        def collate(examples: Any) -> Any:
            collated.append((trainer.state.global_step, len(examples)))
            return cases.pad(examples)

        args = cases.arguments(tmp_path / "out", max_steps=3)
        trainer = Trainer(cases.llama(), args, collate, cases.texts())
        prepare(trainer).train()
        size = args.train_batch_size * args.gradient_accumulation_steps
        return sum(count for step, count in collated if step == 1), size

    threads = Threads(tmp_path, b=("prepare", 1))
    threads.take_local_steps("train.local_steps=auto")
    for worker in threads.run(work).values():
        loaded, size = worker.result()
        assert loaded <= size  # its half, once to count the labels and once to train


class Counting(Trainer):
    calls = 0

    def compute_loss(self, *arguments: Any, **options: Any) -> Any:
        self.calls += 1
        return super().compute_loss(*arguments, **options)


class Summing(Trainer):
    def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
        return model(inputs["input_ids"]).logits[:, 0].logsumexp(1).sum()


class Contrastive(Trainer):
    def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
        rows = model(inputs["input_ids"]).logits[:, 1]
        return torch.nn.functional.cross_entropy(rows @ rows.T, torch.arange(len(rows)))


@pytest.mark.parametrize("cls", [Summing, Contrastive])
def test_a_loss_that_depends_on_the_split_keeps_its_batches_whole(
    cls: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    create = partial(cases.language_model, tmp_path, cls, max_steps=3)
    torch.testing.assert_close(alone(create), train(create()))
    assert re.search("(?s)each batch stays whole.*loss_weight=", caplog.text)


def test_a_trainer_that_compares_examples_keeps_its_batches_whole_without_a_check(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cls = type("SentenceTransformerTrainer", (Contrastive,), {})
    create = partial(cases.language_model, tmp_path, cls, max_steps=2)
    torch.testing.assert_close(alone(create), train(create()))
    assert "split check" not in caplog.text
    with pytest.raises(UserError, match="max_microbatch_size"):
        prepare(create(), max_microbatch_size=2)


class Masking(Trainer):
    def training_step(self, model: Any, *arguments: Any) -> Any:
        loss = super().training_step(model, *arguments)
        model.lm_head.weight.grad = None
        return loss


GRPOTrainer = type("GRPOTrainer", (Trainer,), {"__module__": "trl.trainer.grpo_trainer"})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cls": Counting}, "changes Counting.calls"),
        ({"cls": Masking}, "Masking .* uses .grad"),
        ({"cls": GRPOTrainer}, "GRPOTrainer .* generated samples"),
        ({"auto_find_batch_size": True, "optim": "lomo"}, "auto_find_batch_size .* lomo"),
    ],
)
def test_refusals(options: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=message):
        paramserver.transformers.prepare(cases.language_model(tmp_path, **options)).train()


@pytest.mark.parametrize(("flag", "name"), [("fsdp", "FSDP"), ("deepspeed", "DeepSpeed")])
def test_sharding_is_refused(flag: str, name: str, tmp_path: Path) -> None:
    trainer = cases.language_model(tmp_path)
    setattr(trainer, f"is_{flag}_enabled", True)
    with pytest.raises(UserError, match=name):
        prepare(trainer)


@pytest.mark.usefixtures("no_orphans")
@pytest.mark.long  # another test starts at each boundary, and test_torch_runs.py kills workers
def test_kills_a_newcomer_and_a_resume_change_no_bit_and_no_file(tmp_path: Path) -> None:
    gate = Gate(tmp_path / "gate", 7)
    output = tmp_path / "out"
    options = ("--json", *THREADS, "--workers", "3", "--shards", "1", "--output", "run")
    with Running(
        "paramserver", "run", *options, cases.__file__, cwd=tmp_path, **gate.env
    ) as running:

        def registrations() -> int:
            events = (tmp_path / "run/events.jsonl").read_text()
            return len(re.findall(r'"kind": ?"(?:joined|recovered)"', events))

        running.wait_until(lambda: bool(gate.arrived()), PATIENCE)
        assert len(list(tmp_path.glob("killed *"))) == 2
        rewritten = files(output)
        # The launcher replaces the workers, which are admitted at one of the next boundaries.
        running.wait_until(lambda: registrations() > 3, PATIENCE)
        gate.move(8, crawl=True)
        running.wait_until(lambda: len(gate.arrived()) > 1, PATIENCE)
        running.signal(signal.SIGINT)
        _, stopped = running.finish(PATIENCE)
    assert stopped["status"] == "stopped", running.stderr
    assert "a step has 8 examples" in running.stderr
    result = run_to_end(tmp_path, "--peers", "1", "--resume", "run", cases.__file__)
    assert (result["steps"], result["examples"]) == (30, 5 * EXAMPLES)

    expected = alone(lambda: eventful(tmp_path / "alone"))
    (found,) = map(torch.load, tmp_path.glob("result-*.pt"))
    assert_identical(found, expected)
    assert_identical(load_file(output / "model.safetensors"), expected["weights"])
    for epoch in range(5):
        assert sorted(found["seen"][epoch * EXAMPLES :][:EXAMPLES]) == list(range(EXAMPLES))
    assert files(output) == files(tmp_path / "alone")
    last = files(output / "checkpoint-30")
    assert rewritten == ["checkpoint-4", *(f"checkpoint-4/{name}" for name in last)]
    state = json.loads((output / "checkpoint-30/trainer_state.json").read_text())
    assert (tmp_path / state["best_model_checkpoint"]).is_dir()


def test_a_new_main_worker_continues_in_the_first_directory(tmp_path: Path) -> None:
    def fit(name: str, group: SavingGroup) -> None:
        with new_script(group):
            trainer = cases.language_model(tmp_path / name, max_steps=3)
            trainer.add_callback(TensorBoardCallback())
            prepare(trainer).train()
            trainer.save_model()

    group = SavingGroup(tmp_path)
    fit("first", group)
    fit("second", SavingGroup(start=group.saved[2]))
    assert not files(tmp_path / "second")
    (logs,) = tmp_path.glob("first/runs/*")
    assert len(files(logs)) == 2


def test_a_newcomer_that_gets_ready_from_a_preview_ends_with_the_same_bits(tmp_path: Path) -> None:
    expected, results = results_of_newcomers(
        tmp_path, lambda group: alone(lambda: eventful(tmp_path / "out", 2), group)
    )
    for found in results:
        assert_identical(found, expected)
