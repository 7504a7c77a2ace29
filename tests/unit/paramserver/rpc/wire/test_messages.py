"""Messages: fields are strict, kinds are known, errors name the field."""

import importlib
import itertools
from typing import Any

import numpy as np
import pytest

from paramserver.base.package_names import INSTALL_ROOT
from paramserver.errors import BadMessage
from paramserver.rpc import Done
from paramserver.rpc.wire import registry
from paramserver.rpc.wire.codec import pack
from paramserver.rpc.wire.messages import Failure, Hello, Welcome
from paramserver.rpc.wire.registry import FAILURE, TRANSPORT_KINDS, decode, encode, message
from paramserver.scheduler.messages import CheckIn
from paramserver.shard.messages import Pull, PullReply
from tests.harness.messages import message_classes

for path in sorted(INSTALL_ROOT.glob("[pn]*/**/messages.py")):
    importlib.import_module(".".join(path.relative_to(INSTALL_ROOT).with_suffix("").parts))


@message(65535)
class Sample:
    """A message with one field of each sort."""

    name: str
    pairs: list[tuple[int, int]]
    maybe: float | None
    array: np.ndarray[Any, Any] | None = None
    words: list[str] = []  # noqa: RUF012


@pytest.mark.parametrize(
    "sent",
    [
        Sample("a", [(1, 2)], None),
        Sample("a", [], 2.5, None, ["x"]),
        Welcome(5.0),
        Failure("Moved", "elsewhere", {"chain_version": 3}),
        Pull("model", [(1, 2), (3, 4)], None),
        PullReply(True, [(1, 2, 3)]),
    ],
    ids=lambda sent: type(sent).__name__,
)
def test_message_round_trips(sent: Any) -> None:
    kind, meta = encode(sent)
    assert decode(kind, meta) == sent


def test_array_field_round_trips() -> None:
    kind, meta = encode(Sample("a", [], None, np.arange(3)))
    assert np.array_equal(decode(kind, meta).array, [0, 1, 2])


def test_a_default_is_not_shared() -> None:
    first = Sample("a", [], None)
    second = Sample("a", [], None)
    assert first.words == []
    assert first.words is not second.words


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ([], "Sample has 5 fields, not 0"),
        (["a", [], None, None], "Sample has 5 fields, not 4"),
        (["a", [], None, None, [], 1], "Sample has 5 fields, not 6"),
        ([5, [], None, None, []], r"Sample\.name: Input should be a valid string"),
        ([b"a", [], None, None, []], r"Sample\.name"),
        (["a", [[1, 2, 3]], None, None, []], r"Sample\.pairs\.0"),
        (["a", [[1, "2"]], None, None, []], r"Sample\.pairs\.0\.1"),
        (["a", [[1, True]], None, None, []], r"Sample\.pairs\.0\.1"),
        (["a", "ab", None, None, []], r"Sample\.pairs"),
        (["a", [], "1", None, []], r"Sample\.maybe"),
        (["a", [], None, [1], []], r"Sample\.array"),
    ],
)
def test_a_wrong_field_is_named(values: list[object], text: str) -> None:
    with pytest.raises(BadMessage, match=text):
        decode(65535, pack(values))


@pytest.mark.parametrize("meta", [b"", b"\x80", b"\xc0", b"\x81\x01\x02", b"\xa2ab"])
def test_non_list_metadata_is_rejected(meta: bytes) -> None:
    with pytest.raises(BadMessage):
        decode(65535, meta)


def test_an_unknown_kind_is_rejected() -> None:
    with pytest.raises(BadMessage, match="unknown message kind 243"):
        decode(243, pack({}))


def test_every_message_is_a_reply_or_declares_its_replies() -> None:
    """A reply of an undeclared kind closes the connection: see `message`.

    The events that only a run's history has are neither: no peer sends them as requests. Nor is
    `CheckIn`, which travels in the body of another message.
    """
    ours = {
        kind: known
        for kind, known in registry._KINDS.items()
        if known.cls.__module__.startswith("paramserver.")
        and known.cls.__module__ != "paramserver.scheduler.machine.events"
        and known.cls is not CheckIn
        and kind not in TRANSPORT_KINDS
    }
    answers = {FAILURE}
    for known in ours.values():
        answers |= {*known.replies}
    done, _ = encode(Done())
    assert answers - {FAILURE, done} <= ours.keys()
    requests = {kind for kind, known in ours.items() if known.replies != (FAILURE,)}
    missing = ours.keys() - answers - requests
    assert not missing, f"{[ours[kind].cls.__name__ for kind in missing]} declare no replies"


@pytest.mark.parametrize(
    ("module", "kind", "problem"),
    [
        ("paramserver.rpc.wire.messages", 0, "outside the range of paramserver.rpc"),
        ("paramserver.rpc.wire.messages", 1, "taken by Hello"),
        ("paramserver.scheduler.messages", 2999, "outside the range of paramserver.scheduler"),
        (__name__, 2999, "outside"),
        (__name__, 1 << 16, "outside"),
    ],
)
def test_duplicate_or_invalid_kind_is_rejected(module: str, kind: int, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        message(kind)(type("Another", (), {"__annotations__": {}, "__module__": module}))


def test_each_package_has_its_own_range_of_kinds() -> None:
    kinds = [*itertools.chain(*registry.KIND_RANGES.values(), registry.PRIVATE_KINDS)]
    assert len(set(kinds)) == len(kinds)
    for cls in message_classes():
        assert registry._NUMBERS[cls] not in registry.PRIVATE_KINDS, cls


def test_wire_format_is_fields_in_order() -> None:
    # Whatever changes these bytes needs another `paramserver.rpc.wire.frames.PROTOCOL`.
    assert encode(Hello("c", "n", 1, "peer", b"\0" * 16)) == (
        1,
        b"\x96\xa1c\xa1n\x01\xa4peer\xc4\x10" + b"\0" * 16 + b"\xc0",
    )
