"""This code keeps the promises of every release, and refuses the files of a newer one."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from pydantic import create_model

import paramserver
from nodes.builtin.data import load_dataset
from nodes.builtin.driver.resume import check_same_data, recipe_of
from nodes.builtin.search.journal import SearchJournal
from nodes.frameworks.state.framework import NUMPY
from nodes.frameworks.state.script import OpenState
from nodes.run.driver.resume import latest
from paramserver.checkpoint import (
    load_latest,
    open_directory,
    open_log,
    read_saved_map,
)
from paramserver.checkpoint.storage.directory import MARKER, Directory, marker
from paramserver.checkpoint.storage.identity import init_storage
from paramserver.checkpoint.tables.catalog import roll_back, table_log
from paramserver.checkpoint.tables.holders import list_holders
from paramserver.cluster.coordination.documents import Documents
from paramserver.cluster.coordination.node_data import NodeReader
from paramserver.cluster.map import ClusterMap
from paramserver.config import TableRunSpec, read_credential
from paramserver.errors import BadCheckpoint, InvalidDocument, UserError
from paramserver.remote.detached.stored import Claim, StoredRun, open_runs
from paramserver.scheduler.dispatch.ranges import EpochQueue
from paramserver.scheduler.machine.saved import SavedTotals
from paramserver.scheduler.machine.script.saved import SavedScriptTotals
from paramserver.scheduler.machine.table import saved
from paramserver.scheduler.state.early_stopping import ValidationHistory
from paramserver.scheduler.state.statistics import PushTotals, ScriptTotals, Totals
from tests.harness.checkpoints import forged
from tests.harness.releases import DIRECTORY, RELEASES, assert_expected, copy_case
from tests.harness.releases.cases import CASES, LISTS
from tests.harness.releases.lists import from_text, violations
from tests.harness.releases.schemas import list_fields

every_release = pytest.mark.parametrize("release", RELEASES)


def test_the_first_release_is_recorded() -> None:
    assert "0.1.0" in RELEASES


@pytest.mark.parametrize("name", LISTS)
def test_nothing_listed_has_changed_incompatibly(name: str) -> None:
    current = LISTS[name]()
    for release in RELEASES:
        problems = list(violations(from_text((DIRECTORY / release / name).read_text()), current))
        assert not problems, "\n".join(
            [f"since {release} (see docs/development/releases.md):", *problems]
        )


@pytest.mark.parametrize(
    ("fields", "version", "problem"),
    [
        ({"size": (int, 1)}, 1, ""),
        ({"size": (int | None, 1), "added": (int, 0)}, 2, ""),
        ({"size": (int, 1), "added": (int, 0)}, 1, "the version must be raised"),
        ({"size": (int, 1), "added": (int, ...)}, 2, "needs a default"),
        ({"renamed": (int, 1)}, 2, "file.parts[].size was removed"),
        ({"size": (str, 1)}, 2, "has changed"),
        ({"size": (int, 2)}, 2, "has changed"),
    ],
)
def test_which_changes_are_compatible(fields: dict, version: int, problem: str) -> None:
    def listed(part: type) -> dict[str, str]:
        return list_fields("file", create_model("File", parts=(list[part], ...)))

    old = create_model("Old", size=(int, 1))
    new = create_model("New", **fields)
    found = list(violations({"f/1": listed(old)}, {f"f/{version}": listed(new)}))
    assert [problem in line for line in found] == ([True] if problem else [])


def test_a_default_record_may_not_change_its_values() -> None:
    part = create_model("Part", size=(int, 1))
    old = list_fields("file", create_model("Old", part=(part, part())))
    new = list_fields("file", create_model("New", part=(part, part(size=2))))
    assert list(violations({"f/1": old}, {"f/2": new}))


@pytest.mark.parametrize(
    ("working", "stored"),
    [
        (Totals, SavedTotals),
        (PushTotals, saved.SavedPushTotals),
        (ScriptTotals, SavedScriptTotals),
        (EpochQueue, saved.SavedQueue),
        (ValidationHistory, saved.SavedValidations),
    ],
)
def test_a_checkpoint_has_a_key_for_each_field_of_the_state(working: type, stored: type) -> None:
    """A field without a key of its name would go back to its default at each resume."""
    fields = list_fields("state", working)
    assert fields.keys() == list_fields("state", stored).keys()


@every_release
@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case.read])
def test_models_predict_as_they_did(tmp_path: Path, release: str, name: str) -> None:
    home = copy_case(release, name, tmp_path)
    assert_expected(home, "read", CASES[name].read(home))


@every_release
def test_a_run_recognizes_its_data_under_another_fingerprint(tmp_path: Path, release: str) -> None:
    home = copy_case(release, "dense", tmp_path)
    checkpoint = load_latest(home / "out")
    path = home / "data.csv"
    spec = checkpoint.spec.model_copy(update={"data_fingerprint": "of another release"})
    checkpoint = replace(checkpoint, spec=spec)
    recipe = recipe_of(checkpoint, [], {"data.path": str(path)})
    check_same_data(checkpoint, recipe, load_dataset(recipe.data))
    path.write_text(path.read_text().replace(",r,", ",red,"))  # only the pipeline differs
    with pytest.raises(BadCheckpoint, match="has changed"):
        check_same_data(checkpoint, recipe, load_dataset(recipe.data))


@every_release
@pytest.mark.parametrize(("name", "model"), [("map", ClusterMap), ("config", TableRunSpec)])
def test_a_znode_is_read_unless_it_is_newer(release: str, name: str, model: type) -> None:
    data = (DIRECTORY / release / f"files/detached/znode-{name}.json").read_bytes()
    documents = Documents(mock.Mock(), mock.Mock(), NodeReader())
    stat = mock.Mock()
    assert isinstance(documents.decode(data, stat).parse(model.model_validate), model)
    newer = json.dumps(json.loads(data) | {"version": 99}).encode()
    refusal = documents.decode(newer, stat).parse(model.model_validate)
    assert isinstance(refusal, InvalidDocument)
    assert "format 99" in str(refusal)


def storage(home: Path) -> Directory:
    return open_directory(home / "storage/local")


def last(home: Path, pattern: str) -> Path:
    """Return the last file that matches, except for the empty seals of a log."""
    return max(path for path in home.glob(pattern) if path.stat().st_size)


MANIFESTS = "out/checkpoints/log/*.json"
STATES = "out/checkpoints/*/state.safetensors"
READERS: dict[str, tuple[str, str, Callable[[Path], object]]] = {
    "model": ("dense", "out/model.safetensors", lambda home: paramserver.load(home / "out")),
    "resume": ("script", MANIFESTS, lambda home: latest(home / "out")),
    "resume from before": (
        "sparse",
        MANIFESTS,
        lambda home: latest(min(home.glob("out/checkpoints/0*"))),
    ),
    "collector": ("sparse", MANIFESTS, lambda home: open_log(home / "out").collect(2)),
    "script state": ("script", STATES, lambda home: OpenState(last(home, STATES), NUMPY).loop),
    "search": ("search", "out/search.jsonl", lambda home: SearchJournal(home / "out").read()),
    "marker": ("tables", f"storage/{MARKER}", lambda home: init_storage(home / "storage")),
    "map": ("tables", "storage/local/map.json", lambda home: read_saved_map(storage(home))),
    "shard": ("tables", "storage/local/shards/*.json", lambda home: list_holders(storage(home))),
    "table": (
        "tables",
        "storage/local/tables/*/log/*.json",
        lambda home: roll_back(table_log(storage(home), max(home.glob("*/*/tables/*")).name)),
    ),
    "credential": (
        "tables",
        "credential.json",
        lambda home: read_credential(home / "credential.json"),
    ),
    "detached": (
        "detached",
        "storage/local/detached/states/*/?",
        lambda home: StoredRun(storage(home), *open_runs(storage(home))).state(),
    ),
    "takeover": (
        "detached",
        "storage/local/detached/checkpoints/*/log/*.json",
        lambda home: StoredRun(storage(home), *open_runs(storage(home))).claim(
            9, Claim(owner=None)
        ),
    ),
}
"""A case, the pattern of one of its files, and a function that returns something from that file."""


def make_newer(path: Path) -> str:
    """Rewrite a file as a much later release would, and return its new format."""
    content = path.read_bytes()
    name, version = re.findall(rb"(paramserver-[a-z-]+/)([0-9]+)", content)[0]
    tag = name.decode() + "9" * len(version)  # a safetensors header must keep its length
    if path.name == MARKER:
        content = marker("0123", tag)
    elif content.startswith(b'{"format"'):
        tag += "9"
        content = forged(json.loads(content.splitlines()[0]) | {"format": tag}) + b"\n"
    else:
        content = content.replace(name + version, tag.encode())
    path.write_bytes(content)
    return tag


def contents(home: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in home.rglob("*") if path.is_file()}


@every_release
@pytest.mark.parametrize("name", READERS)
def test_a_file_is_read_and_a_newer_one_is_named_and_kept(
    tmp_path: Path, release: str, name: str
) -> None:
    case, pattern, read = READERS[name]
    assert read(copy_case(release, case, tmp_path / "as written"))
    home = copy_case(release, case, tmp_path)
    tag = make_newer(path := last(home, pattern))
    before = contents(home)
    with pytest.raises(UserError, match=re.escape(f"{path}: it has the format '{tag}'")):
        read(home)
    assert contents(home) == before
