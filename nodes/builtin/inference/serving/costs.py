"""Estimates the memory that a request needs, before any of it is allocated. No I/O.

A *cost* is such an estimate in bytes. It also stands for the time, which grows with the memory.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.operations.text import Tokenize
from nodes.builtin.models.model import Model
from nodes.errors import DataError

MAX_COST = 128 << 20
"""The limit for parsing one body, and for the values of one row."""
BATCH_COST = 32 << 20
"""The limit for a batch of several rows."""
NUMBER_COST = 32
"""The cost of a feature, an activation or a weight of an id: a few copies in float64."""
CHARACTER_COST = 64
TOKEN_COST = 256
JSON_COSTS = {b",": 40, b'"': 16, b":": 48, b"[": 96, b"{": 160}
"""The size of the Python objects that each of these characters announces."""
SCALARS = frozenset({int, float, bool, type(None)})


class RequestTooLarge(DataError):
    """A request needs more memory than the service allows."""


def parsing_cost(body: bytearray) -> int:
    """Return the cost of a JSON document's objects, which can be 40 times its length."""
    return sum(cost * body.count(character) for character, cost in JSON_COSTS.items())


class CellCosts:
    """Estimates the cost of the values in a row, such as texts and lists of any length.

    Some invalid values would take quadratic memory before a reader refuses them, so this class refuses
    them first. NumPy widens all elements of an array to its longest string, and Arrow gives each
    object in a column the keys of all the others.
    """

    def __init__(self, model: Model, pipeline: FittedPipeline | None) -> None:
        weights = sum(spec.dim for spec in model.sparse_tables.values())
        self._item_costs: dict[str, int] = {}
        self._character_costs: dict[str, int] = {}
        self._sparse: set[str] = set()
        if pipeline is None:
            return
        self._sparse = {source.name for source in pipeline.inputs if source.kind == "sparse"}
        for name, column in pipeline.schemas[-1].items():
            cost = TOKEN_COST + NUMBER_COST * weights * (name in pipeline.id_columns)
            # At worst, each character starts an n-gram of each length.
            ngrams = sum(len(step.ngrams) for step in column.steps if isinstance(step, Tokenize))
            self._item_costs[column.source] = self._item_costs.get(column.source, 0) + cost
            self._character_costs.setdefault(column.source, CHARACTER_COST)
            self._character_costs[column.source] += ngrams * cost

    def of_row(self, index: int, cells: Iterable[tuple[str, Any]]) -> int:
        """Return the cost of row ``index``, given its values by column. An array has the column "".

        Raises:
            RequestTooLarge: The cost exceeds `MAX_COST`.
            DataError: A value has a type that its column cannot have.
        """
        total = 0
        for name, cell in cells:
            item_cost = self._item_costs.get(name, NUMBER_COST)
            total += item_cost
            if type(cell) in SCALARS:
                continue
            unvisited = [cell]
            while unvisited:
                value = unvisited.pop()
                kind = type(value)
                if kind is str and name:
                    total += len(value) * self._character_costs.get(name, CHARACTER_COST)
                elif kind is list or (kind is dict and name in self._sparse):
                    total += len(value) * item_cost
                    if kind is list and not SCALARS.issuperset(map(type, value)):
                        unvisited += value
                elif kind is str or kind is dict:
                    problem = f"column {name!r} has an object" if name else "expected numbers"
                    raise DataError(f"row {index}: {problem}")
            if total > MAX_COST:
                raise RequestTooLarge(
                    f"row {index} may need {total >> 20:,} MiB, but the limit is {MAX_COST >> 20} "
                    f"MiB: shorten {repr(name) if name else 'it'}"
                )
        return total
