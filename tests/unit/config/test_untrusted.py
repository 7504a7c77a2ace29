"""Documents from other processes: parsed strictly, or preserving a newer release's keys."""

from __future__ import annotations

import copy
import functools
from typing import Any

import pytest

from paramserver.config.untrusted import parse_lenient, parse_strict, restore_unknown_keys
from paramserver.errors import InvalidDocument
from paramserver.spec.run import RunSpec
from paramserver.spec.table import Optimizer, TableSpec

DECAYING = Optimizer(learning_rate={"kind": "cosine", "start": 0.1, "steps": 9})
SPEC = RunSpec(name="r", table=TableSpec(size=10, optimizer=DECAYING), examples=10).model_dump(
    mode="json"
)


def newer(document: dict[str, Any]) -> dict[str, Any]:
    """Return a document as a newer release writes it: with more keys at each level."""
    document = copy.deepcopy(document)
    document["colour"] = {"of": ["a", "later", "release"]}
    document["table"]["codec"] = None
    document["table"]["optimizer"]["lookahead"] = 1 << 70
    document["table"]["optimizer"]["learning_rate"]["restarts"] = 3
    return document


def test_unknown_key_is_rejected_or_preserved() -> None:
    with pytest.raises(
        InvalidDocument,
        match=r"^table\.optimizer\.learning_rate\.restarts: unknown key .* \(and 3 more\)$",
    ):
        parse_strict(RunSpec, newer(SPEC))
    given = newer(SPEC)
    spec, unknown = parse_lenient(RunSpec, given)
    assert spec == parse_strict(RunSpec, SPEC)
    assert given == newer(SPEC), "the input is not modified"
    now = spec.model_dump(mode="json")
    restore_unknown_keys(unknown, SPEC, now)
    assert now == newer(SPEC)


def test_unknown_keys_of_a_changed_section_are_dropped() -> None:
    spec, unknown = parse_lenient(RunSpec, newer(SPEC))
    table = spec.table.model_copy(update={"size": 11})
    now = spec.model_copy(update={"table": table}).model_dump(mode="json")
    restore_unknown_keys(unknown, SPEC, now)
    assert "codec" not in now["table"]
    assert now["table"]["optimizer"]["lookahead"] == 1 << 70
    assert "colour" in now
    now = {"table": None}
    restore_unknown_keys(unknown, SPEC, now)
    assert now == {"table": None, "colour": newer(SPEC)["colour"]}


@pytest.mark.parametrize("learning_rate", [10**400, [[0, 10**400]], float("nan"), "\ud800", None])
def test_invalid_value_gives_a_one_line_error(learning_rate: object) -> None:
    optimizer = {"learning_rate": learning_rate}
    with pytest.raises(InvalidDocument) as caught:
        parse_strict(TableSpec, {"size": 1, "optimizer": optimizer})
    text = str(caught.value)
    assert text.startswith("optimizer.learning_rate: must be")
    assert text.isprintable()
    assert len(text) < 400


def test_deep_nesting_is_rejected() -> None:
    deep = functools.reduce(lambda inner, _: {"": inner}, range(900), {})
    with pytest.raises(InvalidDocument, match="nested too deeply"):
        parse_lenient(TableSpec, {"size": 1, "later": deep})
