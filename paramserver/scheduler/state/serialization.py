"""The one serializer of scheduler state, used for both checkpoints and replica snapshots.

The state is a tree of dataclasses, written as JSON and validated against their annotations when it
is read. Floats round-trip exactly. A new field needs only an annotation.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Annotated, Any, TypeVar

from pydantic import PlainSerializer, PlainValidator, TypeAdapter, ValidationError

from paramserver.base import PeerId
from paramserver.config import RunSpec
from paramserver.errors import InvalidDocument

MAX_ERROR_LENGTH = 300
"""Maximum characters of a validation error, which may quote untrusted input."""


def _parse_peer(text: object) -> PeerId:
    name, _, incarnation = str(text).rpartition("#")
    return PeerId(name, int(incarnation))


Peer = Annotated[
    PeerId, PlainSerializer(lambda peer: "{}#{}".format(*peer), str), PlainValidator(_parse_peer)
]
"""A `PeerId` that is stored as a string, so that it can be the key of a JSON object."""

S = TypeVar("S", bound=RunSpec)
Spec = Annotated[S, PlainSerializer(lambda _: None), PlainValidator(lambda _, info: info.context)]
"""A reference to the run's spec. It is not stored: `loads` fills in the reader's own spec."""

_adapter: Callable[[type], TypeAdapter[Any]] = functools.cache(TypeAdapter)  # built on first use


def dumps(state: object, *, finite_metrics: bool = False) -> bytes:
    """Serialize a state dataclass as JSON.

    Args:
        state: A `BaseRun` or a `SavedProgress`.
        finite_metrics: Omit metrics other than the loss that are NaN or infinite.
    """
    return _adapter(type(state)).dump_json(state, context=finite_metrics)


def loads[T](cls: type[T], data: bytes | str, spec: RunSpec) -> T:
    """Parse and validate untrusted output of `dumps`.

    Args:
        cls: The dataclass that was serialized.
        data: JSON text from a peer or from disk.
        spec: The spec of the run that the state belongs to.

    Raises:
        InvalidDocument: `data` is malformed or does not match the annotations of `cls`.
    """
    adapter: TypeAdapter[T] = _adapter(cls)
    try:
        return adapter.validate_json(data, strict=True, context=spec)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        words = ": ".join(map(str, [*first["loc"], first["msg"]])).split()
        raise InvalidDocument(" ".join(words)[:MAX_ERROR_LENGTH]) from None
