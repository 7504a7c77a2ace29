"""Documents from other processes are parsed strictly."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from paramserver.config.spec.run import ScriptRunSpec, TableRunSpec, parse_run_spec
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.config.untrusted import parse_strict
from paramserver.errors import InvalidDocument

DECAYING = Optimizer(learning_rate={"kind": "cosine", "start": 0.1, "steps": 9})
SPEC = TableRunSpec(name="r", table=TableSpec(size=10, optimizer=DECAYING), examples=10).model_dump(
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


def test_unknown_key_is_rejected() -> None:
    with pytest.raises(
        InvalidDocument,
        match=r"^table\.optimizer\.learning_rate\.restarts: unknown key .* \(and 3 more\)$",
    ):
        parse_strict(TableRunSpec, newer(SPEC))


@pytest.mark.parametrize("learning_rate", [10**400, [[0, 10**400]], float("nan"), "\ud800", None])
def test_invalid_value_gives_a_one_line_error(learning_rate: object) -> None:
    optimizer = {"learning_rate": learning_rate}
    with pytest.raises(InvalidDocument) as caught:
        parse_strict(TableSpec, {"size": 1, "optimizer": optimizer})
    text = str(caught.value)
    assert text.startswith("optimizer.learning_rate: must be")
    assert text.isprintable()
    assert len(text) < 400


def test_the_task_selects_the_kind_of_run() -> None:
    script = ScriptRunSpec(name="r", microbatches=3)
    document = script.model_dump(mode="json")
    assert parse_run_spec(document) == script
    assert isinstance(parse_run_spec(SPEC | {"task": "custom"}), TableRunSpec)
    with pytest.raises(InvalidDocument, match="epochs: unknown key"):
        parse_run_spec(document | {"epochs": 3})
    with pytest.raises(InvalidDocument, match="must have sparse tables"):
        parse_run_spec(document | {"table": {"size": 4, "consistency": "bsp"}})
    with pytest.raises(InvalidDocument):
        parse_run_spec(["script"])
