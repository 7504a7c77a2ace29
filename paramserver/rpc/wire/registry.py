"""The registry of message classes. Fields are sent as a msgpack list and validated on decoding.

Messages are defined with the `message` decorator. Each has a 16-bit number, its kind, from the range
that `KIND_RANGES` gives to its package.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from types import UnionType
from typing import (
    Annotated,
    Any,
    Union,
    dataclass_transform,
    get_args,
    get_origin,
    get_type_hints,
)

from pydantic import (
    ConfigDict,
    Field,
    GetPydanticSchema,
    Strict,
    TypeAdapter,
    ValidationError,
)
from pydantic_core import core_schema

from paramserver.errors import BadMessage
from paramserver.rpc.wire.codec import MAX_MESSAGE_SIZE, pack, unpack


class RequestMessage[A]:
    """Base class of requests, parameterized by the reply type.

    ``class Probe(RequestMessage[Alive])`` declares the reply both for the type checker and for
    validation at run time. Any request may also get an error reply.
    """

    body_by_reference = False
    """True if a handler in the same process may use the sender's body without copying it.

    The sender must then leave the body unchanged for as long as the handler may refer to it, even
    after the request has failed.
    """

    accepts_pieces = False
    """True if the handler reads the body with `Request.floats`, so that it need not be contiguous."""

    accepts_shorter_reply = False
    """True if the reply's body may fill only the start of the request's single buffer.

    The reply message must then say how long its body is.
    """

    control = False
    """True if requests of this class use the control connection even when they have a body."""


class _MessageKind:
    """A registry entry: a message class, its valid replies, and a lazily built validator."""

    def __init__(self, cls: type, replies: tuple[int, ...]) -> None:
        self.cls = cls
        self.length = len(cls.__annotations__)
        self.replies = replies

    @functools.cached_property
    def validate(self) -> Callable[[Any], tuple[object, ...]]:
        """A function that converts a decoded list to the validated values of the class's fields."""
        fields = tuple(map(_accept_lists, self.cls.__annotations__.values()))
        whole = Annotated[tuple[fields], Strict(False)]  # type: ignore[valid-type]
        adapter: TypeAdapter[tuple[object, ...]] = TypeAdapter(whole, config=STRICT)
        return adapter.validator.validate_python


STRICT = ConfigDict(strict=True, arbitrary_types_allowed=True)

FAILURE = 5
"""The message kind of the error reply, which any request may receive."""
PROGRESS = 10
"""The message kind of the progress reply, which any request may receive."""

TRANSPORT_KINDS = range(1, 64)
"""The kinds of the messages that a connection handles itself."""

KIND_RANGES = {
    "paramserver.rpc": TRANSPORT_KINDS,
    "paramserver.cluster": range(1000, 1500),
    "paramserver.coordination": range(1500, 2000),
    "paramserver.shard": range(2000, 3000),
    "paramserver.scheduler": range(3000, 4000),
    "paramserver.checkpoint": range(4000, 5000),
    "paramserver.training": range(5000, 6000),
    "paramserver.monitor": range(6000, 7000),
    "nodes.frameworks": range(7000, 8000),
    "paramserver.remote": range(8000, 9000),
    "paramserver.files": range(9000, 10000),
}
"""The message kinds of each package. A package needs a range before it can define a message."""

PRIVATE_KINDS = range(60000, 1 << 16)
"""The kinds that no release uses. They are for messages that other code defines, such as tests."""

_KINDS: dict[int, _MessageKind] = {}
_NUMBERS: dict[type, int] = {}


def _equal(self: object, other: object) -> bool:
    """Return True if both messages have the same kind and fields."""
    return self.__dict__ == other.__dict__ if type(other) is type(self) else NotImplemented


def _repr(self: object) -> str:
    fields = ", ".join(f"{name}={value!r}" for name, value in self.__dict__.items())
    return f"{type(self).__qualname__}({fields})"


@dataclass_transform(frozen_default=True)
def message[T](kind: int) -> Callable[[type[T]], type[T]]:
    """Turn an annotated class into a dataclass and register it as a message.

    Messages are frozen for the type checker only, and share ``__eq__`` and ``__repr__``: generating
    these methods for 60 classes would slow down the start of every command.

    Args:
        kind: The message's number on the wire, from its package's range in `KIND_RANGES`.

    Raises:
        ValueError: ``kind`` is already registered, or out of range.
    """

    def register(cls: type[T]) -> type[T]:
        cls.__annotations__ = get_type_hints(cls, include_extras=True)
        for name in cls.__annotations__:
            value = getattr(cls, name, None)
            if isinstance(value, list | dict):
                setattr(cls, name, dataclasses.field(default_factory=value.copy))
        message_class = dataclasses.dataclass(eq=False, repr=False)(cls)
        # A default that stayed in the class would slow down each assignment to its field.
        for name in vars(cls).keys() & cls.__annotations__:
            delattr(cls, name)
        _check_kind(kind, cls)
        message_class.__eq__ = _equal  # type: ignore[method-assign]
        message_class.__hash__ = None  # type: ignore[assignment]
        message_class.__repr__ = _repr  # type: ignore[method-assign]
        replies = (_NUMBERS[reply] for reply in _reply_classes(cls))
        _KINDS[kind] = _MessageKind(message_class, (*replies, FAILURE))
        _NUMBERS[message_class] = kind
        return message_class

    return register


def _check_kind(kind: int, cls: type) -> None:
    """Raise `ValueError` unless ``kind`` is free, and in the range of the package of ``cls``."""
    package = ".".join(cls.__module__.split(".")[:2])
    allowed = KIND_RANGES.get(package, PRIVATE_KINDS)
    if kind not in allowed:
        raise ValueError(
            f"kind {kind} of message {cls.__name__} is outside the range of {package}, "
            f"{allowed[0]} to {allowed[-1]}: see KIND_RANGES"
        )
    if kind in _KINDS:
        owner = _KINDS[kind].cls.__name__
        raise ValueError(f"kind {kind} of message {cls.__name__} is taken by {owner}")


def _reply_classes(cls: type) -> tuple[type, ...]:
    """Return the reply classes of a request class, or an empty tuple for other messages."""
    for base in getattr(cls, "__orig_bases__", ()):
        if get_origin(base) is RequestMessage:
            (reply,) = get_args(base)
            return get_args(reply) or (reply,)
    return ()


def _accept_lists(annotation: Any) -> Any:
    """Rewrite a type so that tuples validate from lists, since msgpack has no tuples.

    Everything else stays strict. A NamedTuple is validated as a plain tuple and then converted,
    which is three times faster than pydantic's own support.
    """
    if isinstance(annotation, type) and issubclass(annotation, tuple):
        fields = get_type_hints(annotation, include_extras=True).values()
        make = functools.partial(tuple.__new__, annotation)
        return Annotated[
            _accept_lists(tuple[tuple(fields)]),  # type: ignore[misc]
            GetPydanticSchema(
                lambda source, read: core_schema.no_info_after_validator_function(
                    make, read(source)
                )
            ),
        ]
    origin = get_origin(annotation)
    inner = get_args(annotation)
    if not inner:
        return annotation
    if origin in (Union, UnionType):
        return Union[tuple(_accept_lists(item) for item in inner)]  # noqa: UP007
    rebuilt = origin[tuple(item if item is ... else _accept_lists(item) for item in inner)]
    return Annotated[rebuilt, Strict(False)] if origin is tuple else rebuilt


def encode(value: object) -> tuple[int, bytes]:
    """Return a message's kind and its serialized fields."""
    return _NUMBERS[type(value)], pack([*value.__dict__.values()])


def reply_kinds(cls: type) -> tuple[int, ...]:
    """Return the valid reply kinds of a request class.

    Raises:
        KeyError: ``cls`` is not a registered message.
    """
    return _KINDS[_NUMBERS[cls]].replies


def decode(kind: int, meta: bytes | memoryview, *, max_size: int = MAX_MESSAGE_SIZE) -> Any:
    """Deserialize and validate a message of at most ``max_size`` bytes.

    Raises:
        BadMessage: ``kind`` is unknown, or ``meta`` does not match the message's fields.
    """
    known = _KINDS.get(kind)
    if known is None:
        raise BadMessage(f"unknown message kind {kind}")
    values = unpack(meta, max_size=max_size)
    cls = known.cls
    if not isinstance(values, list):
        raise BadMessage(f"the metadata of {cls.__name__} (kind {kind}) is not a list")
    if len(values) != known.length:
        raise BadMessage(f"{cls.__name__} has {known.length} fields, not {len(values)}")
    try:
        return cls(*known.validate(values))
    except ValidationError as error:
        names = [*cls.__annotations__]
        first = error.errors(include_url=False, include_input=False)[0]
        field, *inner = first["loc"]
        where = ".".join([names[int(field)], *map(str, inner)])
        raise BadMessage(f"{cls.__name__}.{where}: {first['msg']}") from error


Count = Annotated[int, Field(ge=0, le=1 << 53)]
"""A count of updates, steps or examples, limited to what float64 represents exactly."""

Seconds = Annotated[float, Field(allow_inf_nan=False, ge=0)]
