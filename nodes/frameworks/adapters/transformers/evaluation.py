"""Shares the batches of a ``Trainer``'s evaluation among the workers.

Every worker still executes the trainer's own ``evaluation_loop``, so the metrics are what it makes of
all batches in their order. But its ``prediction_step`` only hands over what some worker has computed.
"""

from __future__ import annotations

import contextlib
import inspect
from collections import deque
from collections.abc import Callable, Generator, Iterator
from typing import Any

import torch
from transformers.trainer_pt_utils import find_batch_size

from nodes.frameworks.adapters.tallies import helpers_of
from nodes.frameworks.adapters.transformers.step import tallies_of
from nodes.frameworks.adapters.transformers.training import Training
from nodes.frameworks.patching import replaced

LIBRARIES = ("transformers.", "trl.")
"""The packages whose ``prediction_step`` has no effects other than those that `Tallies` carries."""


def share(
    trainer: Any, training: Training, loop: Callable[..., Any], *arguments: Any, **options: Any
) -> Any:
    """Return the result of the trainer's evaluation ``loop``. All workers must call this function.

    Each worker evaluates all batches if the script has its own loop or ``prediction_step``, which may
    collect results anywhere, or a loader that accelerate has not prepared.
    """
    given = inspect.signature(loop).bind(*arguments, **options).arguments
    loader: Any = given.get("dataloader")
    methods = (loop, trainer.prediction_step)
    is_known = all(getattr(one, "__module__", "").startswith(LIBRARIES) for one in methods)
    if not (is_known and hasattr(loader, "base_dataloader")):
        return loop(*arguments, **options)
    predictions = _Predictions(trainer, training, loader.base_dataloader, given)
    with contextlib.ExitStack() as stack:
        stack.callback(predictions.outputs.close)
        # The prepared loader stays, because it tells the loop how many examples the last batch has.
        stack.enter_context(replaced(loader, "base_dataloader", predictions))
        stack.enter_context(replaced(trainer, "prediction_step", predictions.take))
        if trainer.preprocess_logits_for_metrics is not None:
            name = "preprocess_logits_for_metrics"
            stack.enter_context(replaced(trainer, name, lambda logits, _: logits))
        return loop(*arguments, **options)


class _Predictions:
    """Stands in for the loader of an evaluation. For each batch that it yields, `take` has the result.

    Args:
        trainer: The trainer.
        training: Its training.
        loader: The loader, without accelerate's wrapper.
        given: The arguments of ``evaluation_loop`` by name.

    Attributes:
        outputs: Yields the output of each batch, whichever worker has computed it.
    """

    def __init__(
        self, trainer: Any, training: Training, loader: Any, given: dict[str, Any]
    ) -> None:
        assert training.steps is not None
        self._trainer = trainer
        self._steps = training.steps
        self._loader = loader
        self._prediction_step = trainer.prediction_step
        self._preprocess = trainer.preprocess_logits_for_metrics
        self._ignore_keys = given.get("ignore_keys")
        self._loss_only = given.get("prediction_loss_only")
        if self._loss_only is None:
            self._loss_only = trainer.args.prediction_loss_only
        self._pending = deque[Any]()  # accelerate's wrapper reads one batch ahead
        self.outputs: Generator[Any] = training.run.outputs(loader, self._predict)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        for inputs, *result in self.outputs:
            self._pending.append(result)
            yield inputs

    def take(self, *_: Any, **__: Any) -> Any:
        """Stand in for ``prediction_step``: repeat the next batch's effects, and return its result."""
        prediction, changes, logs = self._pending.popleft()
        tallies_of(self._trainer, **helpers_of(self._trainer)).apply(changes)
        for entry in logs:
            self._trainer.log(entry)
        return prediction

    def _predict(self, inputs: Any) -> tuple[Any, ...]:
        """Return what the loop needs of a batch's inputs, its prediction, and its undone effects."""
        trainer = self._trainer
        kept = {"examples": torch.empty(find_batch_size(inputs) or 0, 0)}
        if "inputs" in trainer.args.include_for_metrics:
            kept = dict(inputs)
        tallies = tallies_of(trainer, **helpers_of(trainer))
        logs = list[Any]()
        self._steps.logs = logs
        try:
            loss, logits, labels = self._prediction_step(
                trainer.model, inputs, self._loss_only, ignore_keys=self._ignore_keys
            )
            if logits is not None and self._preprocess is not None:
                logits = self._preprocess(logits, labels)
        finally:  # a batch that runs out of memory passes to another worker
            self._steps.logs = None
            changes = tallies.take_back()
        return kept, (loss, logits, labels), changes, logs
