"""The interface of a preprocessing operation, which is a pipeline step that was fitted to a column."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, ClassVar, Self

from nodes.builtin.data.pipeline.config import StepConfig
from nodes.builtin.data.pipeline.values import Kind, Value, ValueCounts
from paramserver.config import Section


class ColumnOperation(Section):
    """A step fitted to one column. Its fields hold everything that it learned, stored as JSON.

    Fields come from model files, so a subclass validates whatever `apply` relies on.

    Attributes:
        column: The column that it reads.
        output: The name of its result, or the prefix of the names if it has several results. If this
            equals ``column``, the result replaces the column.
    """

    accepts: ClassVar[tuple[Kind, ...]]
    """The column types that it reads. A step without `columns` selects those of the first type."""
    produces: ClassVar[Kind | None] = None
    """The type of its result; None means the type that it read."""

    column: str
    output: str

    @classmethod
    def fit(cls, step: StepConfig, value: Any, column: str, output: str) -> Self:
        """Fit ``step`` to the training values of a column.

        By default nothing is learned, and each field gets the value of the step's key of that name.

        Raises:
            DataError: The step cannot be fitted to these values.
        """
        keys = {name: getattr(step, name, None) for name in cls.model_fields}
        return cls.model_validate(keys | {"column": column, "output": output})

    def outputs(self, kind: Kind) -> dict[str, Kind]:
        """Return the names and types of the columns that this operation makes from its input.

        ``kind`` is the type of the input column.
        """
        return {self.output: self.produces or kind}

    @property
    def width(self) -> int:
        """The number of model features that this operation produces, if it produces features."""
        return len(self.feature_names())

    def feature_names(self) -> list[str]:
        """Return the names of the result's features. A name has the same meaning in every fit."""
        return []

    @abstractmethod
    def apply(self, value: Any, report: ValueCounts) -> list[Value]:
        """Transform a column's values, without changing them; return one value per output.

        Raises:
            CellError: Some rows cannot be transformed.
        """
