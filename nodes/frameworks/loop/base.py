"""`RunBase`, the part of a run that concerns a single step, and what a framework must provide."""

from __future__ import annotations

import contextlib
import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import xxhash

from nodes.frameworks.data import (
    BatchSource,
    Part,
    Predict,
    StepExamples,
    open_source,
)
from nodes.frameworks.description import Description
from nodes.frameworks.group import StepSummary
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.loop.sums import Gradients, Microbatch
from nodes.frameworks.loop.workers import oldest
from nodes.frameworks.state import (
    Framework,
    is_generator,
)
from paramserver.base import Span, to_scalar
from paramserver.errors import ParamserverError, UserError

TensorRole = Literal["trained", "averaged", "buffer"]
"""Only a trained parameter gets the outer optimizer. A buffer is never compressed."""
ModelTensors = dict[str, tuple[Any, TensorRole]]


class RunBase(ABC):
    """Divides a step into microbatches, and takes what the script reports about them.

    `Batch` and `LocalRounds` build on this class. Its subclass `Run` adds the script's loops, and
    describes the arguments.
    """

    _phase: dict[str, Any]
    """What is saved about this call of ``prepare``; see `Script.prepare`."""
    _falls_back_to_whole_batches = False
    """An adapter sets this, so that a failed split check keeps batches whole instead of refusing."""
    _split_remedy = (
        'pass weight= with a mean over tokens or selected targets, and reduction="sum" with a sum; '
        "compute statistics of the batch before the loop; mask any padding, and keep the examples in "
        "the first dimension; or accept gradient accumulation, as for in-batch negatives, with "
        "microbatches=N in prepare() and the number of examples as weight="
    )
    _repeat_remedy = (
        "pass the random generators and the modules that the loop uses to prepare(), and update "
        "running values after the loop"
    )
    """The advice for a failed check, which a framework or an adapter may replace."""

    def __init__(
        self,
        framework: Framework,
        objects: Sequence[object],
        description: Description,
        max_microbatch_size: int | None,
    ) -> None:
        self._script = script_of(framework)
        settings = self._script.settings
        self._takes_local_steps = settings is not None and settings.mode == "diloco"
        self._description = description
        self._max_examples = max_microbatch_size
        self._min_examples = 1 + description.uses_batch_statistics
        self._splits_batches = True  # an adapter may need each batch as one microbatch
        self._accumulate = 1
        self._microbatch: Microbatch | None = None
        self._summary: StepSummary | None = None
        self._in_step = False
        self._in_microbatches = False
        self._passes = 0  # the loops over microbatches that have ended in this step
        self._check_seconds = 0.0  # the duration of the last check of a loop
        self._generators = [one for one in objects if is_generator(one)]

    @property
    def step(self) -> int:
        """The index of the current step, counted from 0 since ``prepare``."""
        return int(self._phase.get("marked_step", self._phase["step"]))  # see `Script.mark`

    def log(self, *, weight: Any = None, **metrics: Any) -> None:
        """Report scalar metrics to the progress output, the status page and the trackers.

        In the loop over microbatches, pass means over the microbatch. `Batch.metrics` then has their
        means over the step. Elsewhere in a step, the values count for that step. Outside a step, they
        count as the results of a validation.

        Args:
            weight: In the loop over microbatches, the number of terms in these means, such as tokens.
                The default is the number of examples, whatever the weight of the loss is.
            **metrics: The values by name.
        """
        if self._microbatch is not None and "loss" in metrics:
            raise UserError('run.log(): the run reports "loss" itself; choose another name')
        if self._microbatch is not None:
            weight = self._microbatch.examples if weight is None else weight
            self._microbatch.metrics |= {name: (value, weight) for name, value in metrics.items()}
            return
        if weight is not None:
            raise UserError(
                "run.log() takes weight= only in the loop over a batch, and not as a metric"
            )
        values = {name: float(to_scalar(value)) for name, value in metrics.items()}
        if self._summary is not None:
            self._summary = self._summary._replace(metrics={**self._summary.metrics, **values})
        else:
            self._script.group.report_metrics(values)

    def output(self, value: Any) -> None:
        """Set a microbatch's entry in `Batch.outputs`: a small result, such as its predictions."""
        self._current_microbatch("run.output()").output = value

    def _require_whole_step(self, what: str) -> None:
        if self._in_microbatches:
            raise UserError(
                f"{what} cannot begin before the loop over the microbatches has ended, since the other "
                "workers need their gradients: do not nest it there, and use `break` only after it"
            )

    # What a `Batch` needs

    @property
    def _steps_alone(self) -> bool:
        """True if a step needs no other worker, so that its gradients can stay on the device."""
        return self._takes_local_steps or len(self._script.group.members) == 1

    @property
    def _has_fixed_microbatches(self) -> bool:
        """True if the user has chosen the number of microbatches, in the script or for the run."""
        settings = self._script.settings
        return bool(self._description.microbatches or (settings and settings.train.microbatches))

    @property
    def _keeps_batches_whole(self) -> bool:
        return not self._splits_batches or "whole_batches" in self._phase

    @property
    def _checked_microbatches(self) -> int | None:
        """The number at which a split check has fixed the microbatches, unless the user has."""
        return None if self._has_fixed_microbatches else self._phase.get("microbatches")

    def _seed(self, *keys: object) -> int:
        return xxhash.xxh3_64_intdigest(repr((self._phase["seed"], keys)).encode()) >> 2

    def _spans(self, counts: Sequence[int]) -> list[Span]:
        """Return the parts of a step whose batches have these sizes. A short one has fewer.

        A part is a microbatch, or all of one worker's microbatches; see `Group.merged`.
        """
        group, examples = self._script.group, sum(counts)
        if self._checked_microbatches or self._keeps_batches_whole:
            return self._split(counts, self._checked_microbatches or 1)
        wanted = self._description.microbatches or group.microbatches
        if sum(group.merged) == wanted <= examples // self._min_examples:
            edges = (examples * end // wanted for end in itertools.accumulate([0, *group.merged]))
            return [Span(*pair) for pair in itertools.pairwise(edges)]
        return self._split(counts, wanted)

    def _split(self, counts: Sequence[int], microbatches: int) -> list[Span]:
        spans, start = list[Span](), 0
        for count in counts:
            parts = min(-(-microbatches // self._accumulate), count // self._min_examples)
            spans += Span(start, start + count).split(
                1 if self._keeps_batches_whole else max(parts, 1)
            )
            start += count
        return spans

    def _pieces(self, step: int, span: Span, counts: Sequence[int]) -> list[Part]:
        """Return the examples of a part, in pieces that lie in one batch each and fit in memory."""
        group, pieces = self._script.group, list[Span]()
        limit = self._max_examples or max(len(span), 1)
        if group.merged and not self._checked_microbatches:
            limit = min(limit, max(1, *map(len, self._split(counts, group.initial_microbatches))))
        cuts = [end for end in itertools.accumulate(counts) if span.start < end < span.stop]
        for start, stop in itertools.pairwise([span.start, *dict.fromkeys(cuts), span.stop]):
            count = min(-(-(stop - start) // limit), (stop - start) // self._min_examples)
            pieces += Span(start, stop).split(max(count, 1))
        return [Part(one.start, one.stop, self._seed(step, one.start)) for one in pieces]

    def _current_microbatch(self, what: str) -> Microbatch:
        if self._microbatch is None:
            raise UserError(
                f"call {what} in the loop over a step's microbatches: `for x in batch:`"
            )
        return self._microbatch

    def _begin_microbatches(self, step: int) -> None:
        self._require_whole_step("a loop over a batch")
        if not self._in_step or step != self.step:
            raise UserError("iterate over a batch during its own step, not afterward or in advance")
        self._in_microbatches = True

    def _end_microbatches(self, size: int, means: Mapping[str, float]) -> None:
        script, metrics = self._script, dict(means)
        self._in_microbatches = False
        self._passes += 1
        if self._summary is None:
            self._summary = StepSummary(script.progress.steps, size, metrics, self._rate())
        else:
            metrics[f"loss_{self._passes}"] = metrics.pop("loss")
            self.log(**metrics)
        if not math.isfinite(means["loss"]):
            self._check_finite()
        # The main worker alone may have drawn random numbers before the loop.
        script.seed((*script.iteration, self._passes))

    def _check_finite(self) -> None:
        for name in self._diverged():
            raise ParamserverError(
                f"training diverged: {name} has NaN or infinity by step {self.step}; lower the "
                "learning rate, or pass weight= if a microbatch can have nothing to average"
            )

    def _note(self, examples: StepExamples | None) -> Any:
        """Return what `_compare` needs from this worker, if the step's ``examples`` are compared."""
        if examples is None:
            return None
        return self._script.workers.joined_at, examples.probe(self._seed("probe"))

    def _compare(self, notes: dict[str, Any]) -> bool:
        """Return False if a worker has loaded other examples, and leaves; see `Workers.settle`."""
        if not all(notes.values()):
            return True
        joined = {name: joined_at for name, (joined_at, _) in notes.items()}
        first = oldest(joined)
        others = [name for name, (_, probe) in notes.items() if not probe.matches(notes[first][1])]
        for name in others:
            reason = (
                f"{name} and {first} have loaded different examples for step {self.step}: give all "
                "workers the same files, draw from the global random generators, and call "
                "run.barrier() first if the main worker alone has drawn from them"
            )
            self._script.workers.settle(joined, first, name, reason)
        return not others

    # What a framework provides

    @abstractmethod
    def _gradients(self) -> Gradients:
        """Return the object that collects the gradients in the next loop over microbatches."""

    def _rehearse(self, body: Any, place: str) -> Iterator[Any]:
        """Yield the microbatches of any probe of a `Body` that `_gradients` needs first."""
        return iter(())

    def _probing(self, probe: Microbatch) -> contextlib.AbstractContextManager[object]:
        """Return the context in which the body of the script's loop is executed as a probe."""
        return contextlib.nullcontext()

    def _row_gradients(self, tree: Any) -> Mapping[str, tuple[Any, Any]]:
        """Return the ids and gradients of each sparse table in a result of `Gradients.stop`."""
        return {}

    def _attribute_checksums(self) -> dict[str, int]:
        """Return a hash of each of the models' attributes that is saved, but is in no state dict."""
        return {}

    def _open_source(self, data: Iterable[Any], predict: Predict) -> BatchSource:
        return open_source(data, self._script.framework, self._script.generators, predict)

    @abstractmethod
    def _tensors(self) -> ModelTensors:
        """Return the parameters and buffers that DiLoCo synchronizes, in a fixed order."""

    @abstractmethod
    def _assign(self, name: str, tensor: Any, values: Any) -> None:
        """Give one of the `_tensors` the values of a NumPy array."""

    def _optimizer_state(self, parameter: Any) -> Iterable[tuple[str, Any]]:
        """Yield the name and value of each tensor that an optimizer may keep for one of `_tensors`."""
        return ()

    def _keeping_modes(self) -> contextlib.AbstractContextManager[object]:
        """Return a context after which the models are in the mode, such as training, that they had."""
        return contextlib.nullcontext()

    def _evaluating(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()

    def _scalar(self, value: float) -> Any:
        return value

    def _rate(self) -> float | None:
        return None

    def _diverged(self) -> Iterator[str]:
        """Yield the names of the trained parameters that contain NaN or infinity."""
        return iter(())
