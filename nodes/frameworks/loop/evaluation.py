"""Shares the batches of ``run.evaluate`` among the workers that have the memory for them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any

from nodes.frameworks.group import Total
from nodes.frameworks.loop.script import Script
from nodes.frameworks.memory import find_memory_error
from nodes.frameworks.state import Placement, encode
from nodes.frameworks.state.trees import Packer
from paramserver.errors import ModelTooLarge

log = logging.getLogger(__name__)

_REMEDY = "lower the batch size of its data"
_UNSENT = b"\xc1"
"""Stands for an output that is too large to send. MessagePack never uses this byte."""


class SharedEvaluation:
    """Computes an output for each of some batches, together with the other workers.

    Only the script knows how to merge two outputs, so a batch cannot be split. One that does not fit in
    a worker's memory passes to the others instead, from the oldest on.
    """

    def __init__(self, script: Script) -> None:
        self._script = script
        self._has_warned = False

    def outputs(
        self,
        label: str,
        batches: range,
        compute: Callable[[int], Any],
        placement: Placement,
        max_bytes: int | None,
    ) -> list[Any]:
        """Return the result of ``compute`` for each of the indices ``batches``, in every worker.

        The list ends before the first output that has more than ``max_bytes``.

        Raises:
            ModelTooLarge: No worker has the memory for one of the batches.
        """
        script = self._script
        too_large = set[int]()
        unsent = batches.stop

        def attempt(index: int) -> bytes:
            nonlocal unsent
            if index > unsent:
                return _UNSENT
            try:
                output = compute(index)
                placement.observe(output)
                data = self._encode(output, max_bytes)
                unsent = index if data == _UNSENT else unsent
                return data
            except Exception as error:
                if script.is_local or find_memory_error(error) is None:
                    raise
            too_large.add(index)
            return b""

        collective = script.group.begin(label, len(batches), ())
        work = collective.next()
        while not isinstance(work, Total):
            collective.finish([attempt(index) for index in batches[work.start : work.stop]], 0)
            work = collective.next()
        results = dict(zip(batches, work.parts, strict=True))
        for index in batches:
            while not results[index]:
                produce = None if index in too_large else partial(attempt, index)
                result = script.workers.from_oldest(label, produce)
                if result is None:
                    raise ModelTooLarge(
                        f"out of memory in batch {index} of run.evaluate(): {_REMEDY}"
                    )
                results[index] = result
        if not all(work.parts):
            self._warn_once(script.exchange(label, bool(too_large)))
        sent = list(takewhile(lambda result: result != _UNSENT, results.values()))
        outputs = [placement.decode(result) for result in sent]
        if placement.has_guessed and not batches.start:
            attempt(0)  # a worker without a batch has yet to see its devices
            outputs = [placement.decode(result) for result in sent]
        return outputs

    def _encode(self, output: Any, max_bytes: int | None) -> bytes:
        """Return an output's bytes, or `_UNSENT`. Large tensors are not copied only to measure them."""
        framework = self._script.framework
        if max_bytes is None:
            return encode(output, framework)
        leaves = Packer(framework).leaves(output, "the output")
        if sum(getattr(leaf, "nbytes", 0) for _, leaf in leaves) > max_bytes:
            return _UNSENT
        data = encode(output, framework)
        return data if len(data) <= max_bytes else _UNSENT

    def _warn_once(self, has_failed: dict[str, bool]) -> None:
        names = ", ".join(name for name in has_failed if has_failed[name])
        if names and not self._has_warned:
            self._has_warned = True
            log.warning(
                f"{names}: out of memory in run.evaluate(), so another worker computes those batches "
                f"(to share them, {_REMEDY})"
            )
