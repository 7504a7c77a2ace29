"""Message classes by kind; their fields travel in order as a msgpack list, and are checked when read.

Other modules define messages with the decorator `message`. Kinds: 1 to 15 the transport's own, 32 to 63
coordination, 64 to 95 shard, 96 to 127 scheduler, 128 to 159 cluster, 160 to 175 doctor, 176 to 191
the events of a run, 192 to 207 the members of a chain.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterable
from types import UnionType
from typing import (
    Annotated,
    Any,
    Generic,
    NamedTuple,
    TypeVar,
    Union,
    dataclass_transform,
    get_args,
    get_origin,
    get_type_hints,
)

from pydantic import (
    ConfigDict,
    GetPydanticSchema,
    Strict,
    TypeAdapter,
    ValidationError,
)
from pydantic_core import core_schema

from paramserver.errors import BadMessage
from paramserver.wire.codec import MAX_MESSAGE_SIZE, pack, unpack

T = TypeVar("T")
A_co = TypeVar("A_co", covariant=True)


class RequestMessage(Generic[A_co]):
    """The base of a request: ``Pull(RequestMessage[PullReply])`` is answered by `PullReply`, or by an error.

    So a request's answer is named once, where the request is, for the type checker and at run time.
    """

    control = False
    """True if requests of this class use the control connection even when they have a body."""


class ReplyKinds(NamedTuple):
    """The kinds that may answer a request: at the end, and before it."""

    final: tuple[int, ...]
    interim: tuple[int, ...]


class _MessageKind:
    """A kind of message: its class, the validator of its fields once needed, and its answers."""

    def __init__(self, cls: type, answers: ReplyKinds) -> None:
        self.cls = cls
        self.answers = answers

    @functools.cached_property
    def validate(self) -> Callable[[Any], tuple[object, ...]]:
        """The validator: from the list that travelled to the values of the class's fields."""
        fields = tuple(self.cls.__annotations__.values())
        whole = Annotated[tuple[fields], Strict(False)]  # type: ignore[valid-type]
        adapter: TypeAdapter[tuple[object, ...]] = TypeAdapter(whole, config=STRICT)
        return adapter.validator.validate_python


STRICT = ConfigDict(strict=True, arbitrary_types_allowed=True)

FAILURE, PROGRESS = 5, 10
"""The kinds of the final reply and of the interim reply that are valid for every request."""

_KINDS: dict[int, _MessageKind] = {}
_NUMBERS: dict[type, int] = {}


def _equal(self: object, other: object) -> bool:
    """Return True if both messages have the same kind and fields."""
    return self.__dict__ == other.__dict__ if type(other) is type(self) else NotImplemented


def _repr(self: object) -> str:
    fields = ", ".join(f"{name}={value!r}" for name, value in self.__dict__.items())
    return f"{type(self).__qualname__}({fields})"


@dataclass_transform(frozen_default=True)
def message(kind: int, *, interim: tuple[type, ...] = ()) -> Callable[[type[T]], type[T]]:
    """Make an annotated class a dataclass that travels as ``kind`` (1 to 255).

    A request names its answers by its base `RequestMessage`, and here the messages that may come before them.

    The type checker sees that messages are not changed. All classes share the methods that a frozen
    dataclass would compile for itself: for 60 classes that time would delay every command's start.

    Raises:
        ValueError: the kind is taken, or out of range.
    """

    def register(cls: type[T]) -> type[T]:
        cls.__annotations__ = {
            name: _loosen(annotation)
            for name, annotation in get_type_hints(cls, include_extras=True).items()
        }
        for name in cls.__annotations__:
            value = getattr(cls, name, None)
            if isinstance(value, list | dict):
                setattr(cls, name, dataclasses.field(default_factory=value.copy))
        made = dataclasses.dataclass(eq=False, repr=False)(cls)
        if not 0 < kind < 256 or kind in _KINDS:
            raise ValueError(
                f"kind {kind} of message {cls.__name__} is taken or not in 1 to 255: give it another"
            )
        made.__eq__ = _equal  # type: ignore[method-assign]
        made.__hash__ = None  # type: ignore[assignment]
        made.__repr__ = _repr  # type: ignore[method-assign]
        _KINDS[kind] = _MessageKind(
            made, ReplyKinds((*_kinds(_answers_of(cls)), FAILURE), (*_kinds(interim), PROGRESS))
        )
        _NUMBERS[made] = kind
        return made

    return register


def _answers_of(cls: type) -> tuple[type, ...]:
    """Return the messages that answer a request, none for other messages."""
    for base in getattr(cls, "__orig_bases__", ()):
        if get_origin(base) is RequestMessage:
            (answer,) = get_args(base)
            return get_args(answer) or (answer,)
    return ()


def _kinds(classes: Iterable[type]) -> tuple[int, ...]:
    return tuple(_NUMBERS[one] for one in classes)


def _loosen(annotation: Any) -> Any:
    """Let tuples be read from lists, since msgpack has lists only; all else stays strict.

    A NamedTuple is read as a tuple of its fields, and made of that: pydantic's own way takes thrice as
    long.
    """
    if isinstance(annotation, type) and issubclass(annotation, tuple):
        fields = get_type_hints(annotation, include_extras=True).values()
        make = functools.partial(tuple.__new__, annotation)
        return Annotated[
            _loosen(tuple[tuple(fields)]),  # type: ignore[misc]
            GetPydanticSchema(
                lambda source, read: core_schema.no_info_after_validator_function(
                    make, read(source)
                )
            ),
        ]
    origin, inner = get_origin(annotation), get_args(annotation)
    if not inner:
        return annotation
    if origin in (Union, UnionType):
        return Union[tuple(_loosen(one) for one in inner)]  # noqa: UP007
    rebuilt = origin[tuple(one if one is ... else _loosen(one) for one in inner)]
    return Annotated[rebuilt, Strict(False)] if origin is tuple else rebuilt


def encode(value: object) -> tuple[int, bytes]:
    """Return a message's kind and meta."""
    return _NUMBERS[type(value)], pack([*value.__dict__.values()])


def reply_kinds(cls: type) -> ReplyKinds:
    """Return the kinds that may answer a request of a class.

    Raises:
        KeyError: it is no message.
    """
    return _KINDS[_NUMBERS[cls]].answers


def decode(kind: int, meta: bytes | memoryview, *, max_size: int = MAX_MESSAGE_SIZE) -> Any:
    """Read a message, whose meta has ``max_size`` bytes at most.

    Raises:
        BadMessage: the kind is unknown, or the meta does not hold its fields.
    """
    known = _KINDS.get(kind)
    if known is None:
        raise BadMessage(f"unknown kind of message {kind}: install the same release on every peer")
    values = unpack(meta, max_size=max_size)
    cls = known.cls
    if not isinstance(values, list):
        raise BadMessage(f"the meta of {cls.__name__} (kind {kind}) is no list")
    try:
        return cls(*known.validate(values))
    except ValidationError as error:
        names = [*cls.__annotations__]
        if len(values) > len(names):
            raise BadMessage(
                f"{cls.__name__} has {len(names)} fields, not {len(values)}"
            ) from error
        first = error.errors(include_url=False, include_input=False)[0]
        field, *inner = first["loc"]
        where = ".".join([names[int(field)], *map(str, inner)])
        raise BadMessage(f"{cls.__name__}.{where}: {first['msg']}") from error
