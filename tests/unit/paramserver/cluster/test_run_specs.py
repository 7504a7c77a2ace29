"""The cache of parsed run configurations."""

from __future__ import annotations

import math
from typing import Any

import pytest

from paramserver.cluster import run_specs
from paramserver.cluster.run_specs import RunSpecs
from paramserver.config.spec.run import RunSpec, TableRunSpec, parse_run_spec
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.documents import Document
from paramserver.errors import InvalidDocument


def document(name: str, version: int, request: str, **changes: Any) -> Document:
    spec = TableRunSpec(name=name, table=TableSpec(size=10), examples=10)
    return Document({**spec.model_dump(mode="json"), **changes}, version, request, 0)


@pytest.fixture
def parsed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the documents that were parsed, in order."""
    names: list[str] = []

    def parse(config: Any) -> RunSpec:
        names.append(config["name"])
        return parse_run_spec(config)

    monkeypatch.setattr(run_specs, "parse_run_spec", parse)
    return names


def test_configuration_is_parsed_once_per_version(parsed: list[str]) -> None:
    specs = RunSpecs()
    first = {"a": document("a", 0, "x"), "b": document("b", 0, "y")}
    found = specs.parse(first)
    assert [spec.name for spec in found.values()] == ["a", "b"]
    for _ in range(3):
        again = specs.parse(dict(first))
        assert all(again[name] is spec for name, spec in found.items())
    assert parsed == ["a", "b"]
    changed = specs.parse({**first, "b": document("b", 1, "z", epochs=7)})
    assert (changed["a"], changed["b"].epochs) == (found["a"], 7)
    assert parsed == ["a", "b", "b"]


def test_resubmitted_run_is_parsed_again(parsed: list[str]) -> None:
    specs = RunSpecs()
    specs.parse({"a": document("a", 0, "x")})
    assert specs.parse({"a": document("a", 0, "another", epochs=9)})["a"].epochs == 9
    assert parsed == ["a", "a"]


def test_withdrawn_runs_are_evicted_from_the_cache(parsed: list[str]) -> None:
    specs = RunSpecs()
    asked = {"a": document("a", 0, "x")}
    specs.parse(asked)
    assert specs.parse({}) == {}
    specs.parse(asked)
    assert parsed == ["a", "a"], "the cache holds only submitted runs"


def test_invalid_configuration_is_rejected_with_a_reason(parsed: list[str]) -> None:
    specs = RunSpecs()
    asked = {
        "a": document("a", 0, "x", examples=-1),
        "b": document("b", 0, "y"),
        "c": document("c", 0, "z", colour="red"),
        "d": document("b", 0, "z"),
        "e": Document(InvalidDocument("not valid JSON"), 0, "", 0),
        "f": document("f", 0, "z", recovery_timeout=math.inf),
        "g": document("g", 0, "z", attempt=1 << 32),
    }
    for _ in range(3):
        assert list(specs.parse(asked)) == ["b"]
    assert parsed == ["a", "b", "c", "b", "f", "g"], "each was parsed once"
    invalid_runs = specs.invalid_runs
    assert invalid_runs.pop("c").startswith("colour: unknown key")
    assert invalid_runs == {
        "a": "examples: must be positive, not -1",
        "d": "name: must match the name of its coordinator node, not b",
        "e": "not valid JSON",
        "f": "recovery_timeout: must be a finite number, not inf",
        "g": "attempt: must be at most 1073741824, not 4294967296",
    }
