"""Iterates over a script's data, and returns to a position in it when a worker joins or a run resumes.

An iterator cannot be saved, so a worker reaches a position by drawing batches again and dropping them.
It starts at a *mark*: the start of the pass or, if the data has a ``state_dict``, a recent batch. A
mark also holds the state of the generators and samplers that belong to the data.

The iterator may draw from the global generators. Each batch is therefore drawn under seeds of its own,
which follow from the generators' state at the start of the pass and from the batch's index.

Nothing is taken on trust: the batches of a replay must match those that were drawn last. If they do
not, as when a ``state_dict`` omits a shuffle buffer, the replay starts again from an earlier mark.

A source that has already drawn batches does not go back to a mark, but draws only those that it lacks.
A newcomer can therefore seek while the others train, and finish with the batches of their last steps.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from nodes.errors import with_causes
from nodes.frameworks.data.batches import Part, StepExamples, split_batch
from nodes.frameworks.data.probes import BatchSummary
from nodes.frameworks.state import Framework, Generators, decode, encode, is_generator
from nodes.frameworks.state.trees import is_kind
from paramserver.errors import UserError

MAX_MARK_INTERVAL = 64
"""The most batches between two marks. A replay is verified by the batches of one or two intervals."""
MAX_INDICES = 1 << 18
"""A sampler's list with more numbers than this is too slow to save in each pass."""
OTHER_EXAMPLES_CAUSES = (
    "a stream that shuffles by itself: give it a seed of its own",
    "persistent_workers=True, or an iterator that outlasts an epoch: make each epoch start anew",
    "files that differ between the hosts",
    "data that depends on a variable or on the model's results: keep those in run.state, or with a "
    "trainer, in a callback",
    "random numbers that only the main worker has drawn: call run.barrier() afterward",
)
"""Why a worker may load other examples than the run, from the most common cause, with the remedies."""

Predict = Callable[[int, int], Sequence[Part]]
"""Maps a batch's index in its pass and its size to the parts that this worker will likely load."""


class _Mark(NamedTuple):
    """A saved point in a pass over the data, from which a replay can start.

    It lies after ``drawn`` batches. ``private`` is the encoded state of the data's own generators and
    samplers, and ``position`` is the data's encoded ``state_dict``, if that is usable.
    """

    drawn: int
    private: bytes = b""
    position: bytes | None = None


class BatchSource:
    """Draws the batches of one pass over a script's data, and can save and restore its position.

    Args:
        data: The iterable.
        framework: Converts tensors and generators.
        generators: The shared generators.

    Attributes:
        length: The number of batches, if the data tells it.
        drawn: The number of batches that it has drawn.
        is_exhausted: True once `next` has returned None.
    """

    def __init__(self, data: Any, framework: Framework, generators: Generators) -> None:
        self.data = data
        self._framework = framework
        self._generators = generators
        self.length = length_of(data)
        self.is_exhausted = False
        self._iterator: Iterator[StepExamples] | None = None
        self.drawn = 0
        self._marks: list[_Mark] = []  # the start, and the last two
        self._recent: deque[BatchSummary] = deque(maxlen=2 * MAX_MARK_INTERVAL)
        self._seeds = generators.new_seeds()
        # With worker processes, the dataset in this process stays at its start.
        dataset = None if getattr(data, "num_workers", 0) else getattr(data, "dataset", None)
        # A loader that accelerate has prepared has these methods even if they cannot work.
        owners = (data, dataset) if getattr(data, "use_stateful_dataloader", True) else (dataset,)
        self._stateful = next((x for x in owners if hasattr(x, "load_state_dict")), None)

    def next(self) -> StepExamples | None:
        """Draw the next batch as a ``for`` loop would, or return None at the end."""
        self._marks = self._marks or [self._mark()]
        interval = min(MAX_MARK_INTERVAL, 2 + self.drawn // 8)
        if self._stateful is not None and self.drawn - self._marks[-1].drawn >= interval:
            self._marks[1:] = [*self._marks[1:][-1:], self._mark()]
        if (examples := self._draw()) is not None:
            self._recent.append(self._identify(examples))
        self.is_exhausted = examples is None
        return examples

    def state(self) -> Any:
        """Return the current position in the data, for `seek` in a joining or resumed worker."""
        return self.drawn, list(self._marks) or [self._mark()], list(self._recent), self._seeds

    def seek(self, tree: Any) -> Generator[None]:
        """Go to a position that `state` returned, and yield after each batch on the way.

        The shared generators are left as they are. A caller that stops early must close the result.

        Raises:
            UserError: This worker does not draw the same batches as the one that saved the position.
        """
        drawn, marks, recent, self._seeds = tree
        try:
            if self._iterator is not None and self.drawn <= drawn:
                is_right = yield from self._draw_until(drawn, recent)
            else:
                is_right = yield from self._replay(marks, drawn, recent)
        finally:
            for owner, _ in _owners(self.data):
                # A Hugging Face dataset would start every later pass from the loaded state, too.
                if getattr(owner, "_starting_state_dict", None):
                    owner._starting_state_dict = None
        if not is_right:
            raise self._mismatch(drawn)
        self._marks = list(marks)
        self._recent = deque(recent, self._recent.maxlen)

    def close(self) -> None:
        """End the pass."""
        if not isinstance(self.data, Iterator):
            self._iterator = None

    def _open(self) -> Iterator[StepExamples]:
        """Begin to iterate."""
        return (split_batch(batch, self._framework) for batch in self.data)

    def _identify(self, examples: StepExamples) -> BatchSummary:
        """Return the summary by which a replay is verified. It is computed for every batch."""
        return examples.probe(0)

    def _mismatch(self, drawn: int) -> UserError:
        problem = (
            f"this worker cannot continue after batch {drawn} of the {type(self.data).__name__}, "
            "because it gets other batches than the run did"
        )
        unsaved = "data with other state: give it state_dict() and load_state_dict()"
        return UserError(with_causes(problem, *OTHER_EXAMPLES_CAUSES, unsaved))

    def _draw(self) -> StepExamples | None:
        with self._generators.seeded(self._seeds.derive(self.drawn)):
            if self._iterator is None:
                self._iterator = self._open()
            examples = next(self._iterator, None)
        if examples is not None:
            self.drawn += 1
        return examples

    def _mark(self) -> _Mark:
        framework = self._framework
        position = None
        private = encode([_private(*one, framework) for one in _owners(self.data)], framework)
        if self._stateful is not None:
            with contextlib.suppress(UserError):  # skipping needs no state
                position = encode(self._stateful.state_dict(), framework)
        return _Mark(self.drawn, private, position)

    def _replay(
        self, marks: Sequence[_Mark], drawn: int, recent: Sequence[BatchSummary]
    ) -> Generator[None, None, bool]:
        """Like `_draw_until`, but start from the latest of ``marks`` that gives the right batches."""
        start, *later = marks
        usable = [mark for mark in later[:-1] if mark.position is not None]
        usable.append(start)
        if start.position is not None:
            # It may describe the end of the previous pass, which a new iterator would ignore.
            with self._generators.seeded(0):
                usable.append(start._replace(position=self._mark().position))
        for mark in usable[:-1]:
            with contextlib.suppress(Exception):  # the data may fail on its own state_dict
                self._return_to(mark)
                if (yield from self._draw_until(drawn, recent)):
                    return True
        self._return_to(usable[-1])
        return (yield from self._draw_until(drawn, recent))

    def _return_to(self, mark: _Mark) -> None:
        framework = self._framework
        owners = _owners(self.data)
        with self._generators.seeded(0):
            own = [_private(*one, framework) for one in owners]
            for (owner, _), values in zip(
                owners, decode(mark.private, framework, own), strict=False
            ):
                getattr(owner, "__dict__", {}).update(values.get("attributes", {}))
            if self._stateful is not None and mark.position is not None:
                _load_position(self._stateful, decode(mark.position, framework))
            self.drawn = mark.drawn
            self._iterator = None
            self._recent.clear()
            if mark.drawn:  # the original iterator drew its seed at the start of the pass, not here
                self._generators.seed(self._seeds.derive(0))
                self._iterator = self._open()

    def _draw_until(
        self, drawn: int, recent: Sequence[BatchSummary]
    ) -> Generator[None, None, bool]:
        """Draw up to batch ``drawn``. Return True if the last ones match ``recent``."""
        while self.drawn < drawn:
            missing = drawn - self.drawn
            examples = self._draw()
            if examples is None:
                return False
            if missing > len(recent):
                self._recent.clear()  # it must have no gap
            else:
                self._recent.append(self._identify(examples))
                if not self._recent[-1].matches(recent[-missing]):
                    return False
            yield
        # This also covers the batches that were drawn before the call.
        return all(
            map(BatchSummary.matches, reversed(self._recent), reversed(recent), strict=False)
        )


def length_of(data: Any) -> int | None:
    """Return the number of batches in ``data``, or None if it is an iterator or has no length."""
    with contextlib.suppress(TypeError, NotImplementedError):
        return None if isinstance(data, Iterator) else len(data)
    return None


def _load_position(stateful: Any, position: Any) -> None:
    """Load a ``state_dict``, but keep the epoch that the script has set.

    A Hugging Face dataset would adopt the state's, which before the first batch is the previous epoch.
    """
    epoch = getattr(stateful, "epoch", None)
    stateful.load_state_dict(position)
    if hasattr(stateful, "_starting_state_dict"):
        stateful.set_epoch(epoch)


def _owners(data: Any) -> list[tuple[Any, bool]]:
    """Return the data, its dataset and its samplers, each with True if it is a sampler."""
    samplers = [getattr(data, name, None) for name in ("sampler", "batch_sampler")]
    samplers.append(getattr(samplers[1], "sampler", None))
    return [(data, False), (getattr(data, "dataset", None), False)] + [(s, True) for s in samplers]


def _private(owner: Any, sampler: bool, framework: Framework) -> dict[str, Any]:
    """Return the state that an object may carry from pass to pass.

    That is its random generators. A sampler may also count the epochs, or shuffle its indices in place.
    """
    if sampler and framework.capture(owner):
        return {"object": owner}
    counts = sampler and not type(owner).__module__.startswith("torch")
    return {
        "attributes": {
            name: value
            for name, value in getattr(owner, "__dict__", {}).items()
            if (counts and _is_indices(value)) or is_generator(value)
        }
    }


def _is_indices(value: Any) -> bool:
    if isinstance(value, list):
        rows = [row if isinstance(row, list) else [row] for row in value[: MAX_INDICES + 1]]
        return sum(map(len, rows)) <= MAX_INDICES and all(type(i) is int for r in rows for i in r)
    return type(value) is int or (isinstance(value, np.ndarray) and value.dtype.kind in "iu")


_iterators: deque[BatchSource] = deque(maxlen=2)
"""The sources of the most recent iterators, so that a later loop over one keeps its batch count."""


def open_source(
    data: Any, framework: Framework, generators: Generators, predict: Predict
) -> BatchSource:
    """Begin a pass over any iterable of collated batches. Every worker loads each whole batch.

    Raises:
        UserError: The data is wrapped in a progress bar, or split among processes by its sampler.
    """
    check_data(data)
    for source in list(_iterators):
        if source.data is data:
            return source
        if source.is_exhausted:  # such as a validation's, which must not displace the training data
            _iterators.remove(source)
    source = BatchSource(data, framework, generators)
    if isinstance(data, Iterator):
        _iterators.append(source)
    return source


def check_data(data: Any) -> None:
    """Raise `UserError` if a loader is wrapped in tqdm, or its sampler splits it among processes."""
    if is_kind(data, "tqdm"):
        raise UserError("tqdm hides the data from the run: write tqdm(run.steps(loader)) instead")
    for owner, sampler in _owners(data):
        if sampler and (getattr(owner, "num_replicas", None) or 1) > 1:
            raise UserError(
                f"the loader's {type(owner).__name__} selects 1 of {owner.num_replicas} shares, but "
                "the run divides each batch itself: use shuffle=True, and the global batch size"
            )
