"""The ways in which people use transformers' ``Trainer``, each as a function that creates one.

As a script, this file trains `eventful` into the directory "out". Under a gate, one worker dies in a
microbatch, and then the main worker dies while it writes a checkpoint.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

import paramserver.transformers
from tests.harness.gate import gate

EXAMPLES = 41
"""With two batches of 4 in a step, the sixth and last step of an epoch has a single example."""
SIZES = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}
CASES: dict[str, Callable[..., Any]] = {}
"""The cases whose result must be that of the plain trainer."""


def case(function: Callable[..., Any]) -> Callable[..., Any]:
    CASES[function.__name__] = function
    return function


def texts(count: int = EXAMPLES) -> list[dict[str, Any]]:
    """Return sequences of different lengths. The first two tokens are a sequence's number."""
    generator = torch.Generator().manual_seed(count)
    tails = [torch.randint(1, 32, (1 + i * 5 % 9,), generator=generator) for i in range(count)]
    return [{"input_ids": [1 + i // 8, 1 + i % 8, *one.tolist()]} for i, one in enumerate(tails)]


def pad(examples: list[dict[str, Any]]) -> dict[str, Any]:
    ids = pad_sequence([torch.tensor(one["input_ids"]) for one in examples], batch_first=True)
    return {"input_ids": ids, "attention_mask": ids > 0, "labels": ids.masked_fill(ids == 0, -100)}


def pad_with_classes(examples: list[dict[str, Any]]) -> dict[str, Any]:
    batch = pad(examples)
    return batch | {"labels": batch["input_ids"][:, 1] % 2}


def llama(**options: Any) -> Any:
    torch.manual_seed(0)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, **options))


def bert(cls: Any = transformers.BertForSequenceClassification, **options: Any) -> Any:
    torch.manual_seed(0)
    config = transformers.BertConfig(
        **SIZES, hidden_dropout_prob=0, attention_probs_dropout_prob=0, **options
    )
    return cls(config)


def arguments(directory: Path, cls: Any = TrainingArguments, **options: Any) -> Any:
    defaults = {
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 2,
        "num_train_epochs": 2,
        "learning_rate": 0.01,
        "logging_steps": 1,
        "save_strategy": "no",
        "disable_tqdm": True,
        "use_cpu": True,
    }
    return cls(str(directory), **defaults | options)


@case
def language_model(directory: Path, cls: Any = Trainer, **options: Any) -> Any:
    return cls(llama(), arguments(directory, **options), pad, texts(), texts(9))


@case
def classifier(directory: Path, **options: Any) -> Any:
    def accuracy(output: Any) -> dict[str, float]:
        return {"accuracy": (output.predictions.argmax(1) == output.label_ids).mean()}

    args = arguments(directory, eval_strategy="epoch", logging_strategy="epoch", **options)
    return Trainer(bert(), args, pad_with_classes, texts(43), texts(9), compute_metrics=accuracy)


@case
def token_classifier(directory: Path) -> Any:
    """Its loss is a mean over the labels of each batch, and some examples have none."""

    def collate(examples: list[dict[str, Any]]) -> dict[str, Any]:
        batch = pad(examples)
        return batch | {"labels": batch["labels"].masked_fill(batch["labels"] < 20, -100)}

    model = bert(transformers.BertForTokenClassification, num_labels=32)
    return Trainer(model, arguments(directory, num_train_epochs=1), collate, texts(40))


@case
def sequence_to_sequence(directory: Path) -> Any:
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(**sizes, dropout_rate=0.0, decoder_start_token_id=0)
    model = transformers.T5ForConditionalGeneration(config)
    return Trainer(model, arguments(directory, num_train_epochs=1), pad, texts(16))


@case
def sampler_longer_than_its_length(directory: Path) -> Any:
    """The trainer ignores the surplus, which begins within the sixth step."""

    class Modest(torch.utils.data.BatchSampler):
        def __len__(self) -> int:
            return 11

    class WithSampler(Trainer):
        def get_train_dataloader(self) -> Any:
            sampler = Modest(range(60), 4, drop_last=False)
            loader = torch.utils.data.DataLoader(texts(60), batch_sampler=sampler, collate_fn=pad)
            return self.accelerator.prepare(loader)

    return language_model(directory, WithSampler)


@case
def class_weights(directory: Path) -> Any:
    class Weighted(Trainer):
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            labels = inputs.pop("labels")
            return cross_entropy(model(**inputs).logits, labels, torch.tensor([1.0, 5.0]))

    args = arguments(directory)
    return Weighted(bert(), args, pad_with_classes, texts())


@case
def loss_that_ignores_the_count(directory: Path) -> Any:
    """The trainer then adds up the means of a step's batches, without dividing by their number."""

    class Penalized(Trainer):
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            output = model(**inputs)
            return output.loss + output.logits.square().mean()

    return Penalized(bert(), arguments(directory), pad_with_classes, texts(40))


@case
def own_mean_over_tokens(directory: Path) -> Any:
    class Masked(Trainer):
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            mask = inputs["attention_mask"][:, 1:]
            logits = model(inputs["input_ids"]).logits[:, :-1].transpose(1, 2)
            losses = cross_entropy(logits, inputs["input_ids"][:, 1:], reduction="none")
            return (losses * mask).sum() / mask.sum()

        def get_batch_samples(self, *arguments: Any, **options: Any) -> Any:
            batches, _ = super().get_batch_samples(*arguments, **options)
            return batches, sum(one["attention_mask"][:, 1:].sum() for one in batches)

    return Masked(llama(), arguments(directory, gradient_accumulation_steps=1), pad, texts(16))


@case
def loss_function_with_weights(directory: Path) -> Any:
    def loss(output: Any, labels: Any, **_: Any) -> Any:
        logits = output.logits[:, :-1].transpose(1, 2)
        labels = labels[:, 1:]
        weights = labels.clamp(min=0) ** 2
        return (cross_entropy(logits, labels, reduction="none") * weights).sum() / weights.sum()

    args = arguments(directory, gradient_accumulation_steps=1, num_train_epochs=1)
    return Trainer(llama(), args, pad, texts(12), compute_loss_func=loss)


@case
def stream(directory: Path) -> Any:
    """Its collator puts a batch into one row, which cannot be split afterward."""

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self) -> Iterator[Any]:
            return iter(texts(40))

    collator = transformers.DataCollatorWithFlattening()
    return Trainer(llama(use_cache=False), arguments(directory, max_steps=12), collator, Stream())


@case
def early_stopping(directory: Path) -> Any:
    options = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
    options |= {"load_best_model_at_end": True, "save_total_limit": 1, "num_train_epochs": 9}
    trainer = language_model(directory, logging_steps=3, **options)
    trainer.add_callback(EarlyStoppingCallback(3, 1.0))
    return trainer


class ScheduleFree(torch.optim.AdamW):
    """Its ``eval`` and ``train`` move the weights, as those of a schedule-free optimizer do."""

    @torch.no_grad()
    def _scale_weights(self, scale: float) -> None:
        for group in self.param_groups:
            if (old := group.get("scale", 1.0)) != scale:
                group["scale"] = scale
                for weight in group["params"]:
                    weight.mul_(scale / old)

    def train(self) -> None:
        self._scale_weights(1.0)

    def eval(self) -> None:
        self._scale_weights(0.5)


@case
def schedule_free(directory: Path) -> Any:
    trainer = language_model(directory, eval_strategy="steps", eval_steps=2, num_train_epochs=1)
    trainer.optimizer = ScheduleFree(trainer.model.parameters(), lr=0.01)
    return trainer


@case
def packed_lora(directory: Path) -> Any:
    import datasets
    import peft
    import tokenizers
    import trl

    words = tokenizers.models.WordLevel({str(i): i for i in range(32)}, "0")
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(words), pad_token="0", eos_token="2"
    )
    options = {"packing": True, "max_length": 12, "bf16": False, "logging_steps": 2}
    return trl.SFTTrainer(
        llama(),
        arguments(directory, trl.SFTConfig, **options),
        train_dataset=datasets.Dataset.from_list(texts()),
        processing_class=tokenizer,
        peft_config=peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]),
    )


LOSS_WEIGHTS = {
    "class_weights": lambda batch: (1 + 4 * batch["labels"]).sum(),
    "loss_function_with_weights": lambda batch: batch["labels"][:, 1:].clamp(min=0).square().sum(),
}
"""The ``loss_weight`` of the cases whose loss is no mean over labels."""


def die_once(name: str) -> None:
    if "GATE" in os.environ:
        with contextlib.suppress(FileExistsError):
            Path(name).touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)


class Eventful(Trainer):
    """Lists the examples on which it has trained, and logs from within a microbatch."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.seen: list[int] = []

    def compute_loss(self, model: Any, inputs: Any, **options: Any) -> Any:
        if model.training:
            if self.state.global_step == 1 and not self.is_world_process_zero():
                die_once("killed in a microbatch")
            self.seen += [(a - 1) * 8 + b - 1 for a, b in inputs["input_ids"][:, :2].tolist()]
            self.log({"width": inputs["input_ids"].shape[1]})
        return super().compute_loss(model, inputs, **options)

    def _save_rng_state(self, output_dir: str) -> None:
        die_once("killed while saving")
        super()._save_rng_state(output_dir)

    def _save_checkpoint(self, *arguments: Any) -> None:
        super()._save_checkpoint(*arguments)
        Path(self.args.output_dir, f"checkpoint-{self.state.global_step}", "extra").touch()


class Average(TrainerCallback):
    """Keeps a moving average in the main worker, and creates it once the training has begun."""

    def on_train_begin(self, *_: Any, model: Any, **__: Any) -> None:
        self.mean = model.lm_head.weight.detach().clone()

    def on_step_end(self, _: Any, state: Any, __: Any, model: Any, **___: Any) -> None:
        if state.is_world_process_zero:
            self.mean.lerp_(model.lm_head.weight.detach(), 0.1)
        gate(state.global_step)


def eventful(directory: Path, epochs: int = 5) -> Any:
    options = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4}
    options |= {"load_best_model_at_end": True, "save_total_limit": 2, "num_train_epochs": epochs}
    args = arguments(directory, logging_steps=5, disable_tqdm=False, **options)
    trainer = Eventful(llama(attention_dropout=0.1), args, pad, texts(), texts(9))
    trainer.add_callback(Average())
    return trainer


def train(trainer: Any, **options: Any) -> dict[str, Any]:
    """Train and save as transformers' examples do, and return what must not depend on the workers."""
    metrics = trainer.train(**options).metrics
    trainer.save_model()
    trainer.save_metrics("train", metrics)
    trainer.save_state()
    timed = ("runtime", "second", "time")
    log = [
        {name: float(value) for name, value in entry.items() if not name.endswith(timed)}
        for entry in trainer.state.log_history
    ]
    means = [one.mean for one in trainer.callback_handler.callbacks if isinstance(one, Average)]
    weights = dict(trainer.model.state_dict())
    return {"weights": weights, "log": log, "seen": getattr(trainer, "seen", []), "means": means}


prepare = partial(paramserver.transformers.prepare, microbatches=4)

if __name__ == "__main__":
    torch.save(train(prepare(eventful(Path("out")))), f"result-{os.getpid()}.pt")
