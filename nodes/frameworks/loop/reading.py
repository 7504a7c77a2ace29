"""Opens the data of a loop over steps, and brings it to the position at which the loop begins."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from nodes.frameworks.data import AccumulatingSource, BatchSource, Part
from nodes.frameworks.loop.newcomer import Newcomer
from nodes.frameworks.loop.position import END, Loop, Position
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.state import decode, encode


class DataReader:
    """Opens the data of each loop over steps of one `Run`.

    Attributes:
        batches_left: Returns the most batches that the next step may accumulate.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._script = context.script
        self._opened: set[Position] = set()  # the loops whose data this worker has read
        self.batches_left: Callable[[], int] = lambda: END

    def catch_up(self, loop: Loop, data: Iterable[Any]) -> BatchSource | None:
        """In a worker that has only a preview, follow the members until it has their state.

        The loop's index becomes `END` if they leave the loop first. Otherwise, pass the result to
        `open`.
        """
        script = self._script
        if script.joining is None or loop.index == END:
            return None
        newcomer = Newcomer(script, script.joining, loop)
        if isinstance(data, range):
            newcomer.follow(None)
            return None
        script.seed(loop.position)
        source = self._new_source(loop, data)
        newcomer.follow(source, self._context.splitter.accumulate)
        if loop.index == END:
            source.close()
        elif loop.index:
            # This comes before the state is loaded, which may include a generator that the data uses.
            self._seek(source, script.saved["source"])
        return source

    def open(self, loop: Loop, data: Iterable[Any], source: BatchSource | None) -> BatchSource:
        """Return the source of a loop's steps, at the loop's current index."""
        script = self._script
        if isinstance(data, range):
            return _Numbers(data, loop.index)  # type: ignore[return-value]
        if loop.index and script.workers.is_alone:
            # The other workers of a resumed run get the state here, so that all seek at the same time.
            script.boundary(script.iteration)
        source = source or self._new_source(loop, data)
        if loop.index:
            self._seek(source, script.saved_source)
            script.saved_source = None
        elif not script.workers.is_alone:
            self._share(loop, source)
        self._opened.add(loop.position[::2])
        accumulate = self._context.splitter.accumulate
        if accumulate > 1:
            return AccumulatingSource(source, accumulate, self.batches_left)  # type: ignore[return-value]
        return source

    def _new_source(self, loop: Loop, data: Iterable[Any]) -> BatchSource:
        context = self._context
        splitter = context.splitter

        def predict(index: int, count: int) -> list[Part]:
            step = context.step - loop.index + index // splitter.accumulate
            offset = index % splitter.accumulate * count
            counts = [count] * splitter.accumulate
            spans = splitter.spans(counts)
            return [
                part.shifted(-offset)
                for i in context.script.group.share(len(spans))
                for part in splitter.pieces(step, spans[i], counts)
                if offset <= part.start < offset + count
            ]

        return context.backend.open_source(data, self._script.generators, predict)

    def _seek(self, source: BatchSource, position: Any) -> None:
        """Go to a saved position. Other workers may be waiting, so each batch counts as progress."""
        for _ in source.seek(position):
            self._script.report_seeking(True)
        self._script.report_seeking(False)

    def _share(self, loop: Loop, source: BatchSource) -> None:
        """Give the data's own state, such as a loader's generator, to workers that joined late."""
        script = self._script
        label = "the start of a loop over steps"
        is_behind = script.skipped_steps > 0 and loop.position[::2] not in self._opened
        if any(script.exchange(label, is_behind).values()):
            state = script.workers.from_oldest(
                label, None if is_behind else lambda: encode(source.state(), script.framework)
            )
            if is_behind and state is not None:
                self._seek(source, decode(state, script.framework))


class _Numbers:
    """Stands in for the `BatchSource` of a loop over a range, whose position is the loop's index."""

    drawn = 0

    def __init__(self, numbers: range, start: int) -> None:
        self.data = numbers
        self.length = len(numbers)
        self._numbers = iter(numbers[start:])

    def next(self) -> int | None:
        return next(self._numbers, None)

    def state(self) -> None:
        pass

    def close(self) -> None:
        pass
