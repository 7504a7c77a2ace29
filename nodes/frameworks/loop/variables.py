"""Refuses the variables of a script's loops whose values would depend on the workers.

For example, ``total += loss.item()`` in the loop over microbatches adds up half of the losses if there
are two workers, and nothing in a worker without a microbatch.
"""

from __future__ import annotations

import linecache
import sys
from collections.abc import Callable, Collection
from types import FrameType
from typing import Any

from nodes.frameworks.state import is_generator
from nodes.frameworks.state.frames import Changed, scope_of, user_frame, values_of
from nodes.frameworks.state.source import Flow, Variable, flow_of, loop_at
from nodes.frameworks.state.trees import is_user_defined, is_user_file
from paramserver.errors import UserError

PER_WORKER = "# per worker"
"""This comment on the line of a loop or of an assignment says that its variables may differ."""


def _flow(frame: FrameType) -> Flow:
    """Analyze the user's ``for`` statement that is starting in a frame."""
    filename, line = frame.f_code.co_filename, frame.f_lineno
    lines = loop_at(filename, line) if is_user_file(filename) else None
    return flow_of(filename, line, lines) if lines else Flow([], {})


class MicrobatchLoop:
    """The checked ``for`` statement of a loop over microbatches.

    Args:
        frame: The frame in which the loop is starting.
        is_combined: Tells whether the run combines the microbatches' changes of an object.
        flow: What a microbatch does, if that is not the statement's whole body.

    Raises:
        UserError: A variable that the loop sets is read after it, or by the next microbatch.
    """

    def __init__(
        self, frame: FrameType, is_combined: Callable[[Any], bool], flow: Flow | None = None
    ) -> None:
        flow, filename = flow or _flow(frame), frame.f_code.co_filename
        for write, read in flow.writes.items():
            marks = (linecache.getline(filename, line) for line in (frame.f_lineno, write.line))
            if read is None or any(PER_WORKER in line for line in marks):
                continue
            owners = values_of(frame, write.variable)
            if not any(is_combined(one) or "tqdm" in type(one).__name__ for one in owners):
                raise UserError(
                    f"{filename}:{read.line} reads `{write.name}`, which line {write.line} sets in "
                    "the loop over the batch, so it has only seen this worker's microbatches: pass "
                    "values to run.log() or run.output() there, and after that loop use batch.loss, "
                    "batch.size, batch.metrics or batch.outputs (in JAX also run.key and run.grads)"
                )
        self._reads = {one.variable: one for one in flow.reads}
        self._drawing = [
            one for one in self._reads if any(map(is_generator, values_of(frame, one)))
        ]

    def generators(self, frame: FrameType) -> list[Any]:
        """Return the script's own random generators that the body names."""
        return [
            one for name in self._drawing for one in values_of(frame, name) if is_generator(one)
        ]

    def refuse_reads(self, variables: Collection[Variable]) -> None:
        """Raise `UserError` if the body reads a variable that only the main worker has set."""
        for variable in variables:
            for name, read in self._reads.items():
                if name[: len(variable)] == variable:
                    raise UserError(
                        f"line {read.line} computes a microbatch with `{read.name}`, which only the "
                        "main worker has changed: change it in all workers, not under run.is_main"
                    )


def variables_of_opening() -> Changed:
    """Return the variables through which earlier epochs affect the code that opens an epoch.

    That is the code up to ``run.steps``, in the loop that is starting. Examples are a generator from
    which it draws, a list that it shuffles in place, and a factor that it decays.
    """
    flow, found = _flow(frame := user_frame()), Changed()
    end = next((one.line for one in flow.reads if one.variable[-1] == "steps"), sys.maxsize)
    for write, read in flow.writes.items():
        if read in flow.reads and read.line <= end:
            found[scope_of(frame, write.variable), write.variable] = write.kind != "write"
    for read in (one for one in flow.reads if one.line <= end):
        for length, value in enumerate(values_of(frame, read.variable), 1):
            if is_generator(value):
                found[scope_of(frame, name := read.variable[:length]), name] = True
    return found


def refuse_iterators() -> None:
    """Raise `UserError` if the loop over steps that is being resumed calls ``next`` on an iterator."""
    frame = user_frame()
    for write, read in _flow(frame).writes.items():
        if write.kind == "next" and read is not None:
            values = values_of(frame, write.variable)
            if not (values and is_user_defined(type(values[-1]))):  # whose attributes are saved
                raise UserError(
                    f"this worker continues a loop, but the iterator `{write.name}` of line "
                    f"{write.line} would start over: draw from it through the run, as in "
                    f"run.steps({write.name}) or run.steps(zip(loader, {write.name}))"
                )
