"""This code keeps the promises of every release, and refuses files that are too new or too old."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from pydantic import create_model

import paramserver
from nodes.builtin.data import load_dataset
from nodes.builtin.driver.resume import (
    check_same_data,
    load_run_data,
    match_recipe,
    recipe_of,
    resume_plan,
    save_recipe_model,
    stored_recipe,
)
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import load_recipe
from nodes.builtin.search.journal import SearchJournal
from nodes.frameworks.loop.position import Counters
from nodes.frameworks.settings import stored_script_config
from nodes.frameworks.state.framework import NUMPY
from nodes.frameworks.state.script import OpenState
from nodes.run.detached.ssh.record import find_records
from nodes.run.driver.resume import latest
from paramserver.checkpoint import (
    export_model,
    load_latest,
    open_directory,
    open_log,
    read_saved_map,
)
from paramserver.checkpoint.storage.directory import MARKER, Directory, marker
from paramserver.checkpoint.storage.identity import init_storage
from paramserver.checkpoint.tables.catalog import roll_back, table_log
from paramserver.checkpoint.tables.holders import list_holders
from paramserver.cluster.map import ClusterMap
from paramserver.config import TableRunSpec, read_credential
from paramserver.config.spec.rates import CosineDecay
from paramserver.coordination.documents import Documents
from paramserver.coordination.node_data import NodeReader
from paramserver.errors import BadCheckpoint, InvalidDocument, UserError
from paramserver.migrations.runs import migrate_manifest
from paramserver.remote.detached.stored import Claim, StoredRun, open_runs
from paramserver.scheduler.dispatch.ranges import EpochQueue
from paramserver.scheduler.machine.saved import SavedTotals
from paramserver.scheduler.machine.script.saved import SavedScriptTotals
from paramserver.scheduler.machine.table import saved
from paramserver.scheduler.state.early_stopping import ValidationHistory
from paramserver.scheduler.state.statistics import PushTotals, ScriptTotals, Totals
from paramserver.training import Result
from tests.harness.checkpoints import forged
from tests.harness.releases import DIRECTORY, FIXTURES, assert_expected, copy_case
from tests.harness.releases.api import list_api
from tests.harness.releases.cases import CASES
from tests.harness.releases.lists import from_text, violations
from tests.harness.releases.runs import predict
from tests.harness.releases.schemas import list_fields, list_formats

DIGESTS = {
    "b9668e58": "f890819b4b5218f8",
    "6f349f886": "84c5b93eebcbeffa",
    "abb0d7924": "8731aa07d08b9d80",
    "19f275f4c": "a054f84b4435d1f2",
    "0.1.0": "4dd6e5e215e01004",
    "449bb60f6": "36d1672a07565bc6",
    "b91319049": "8452554b40f3c501",
    "0919b2055": "4e6fd3d1fc5cef5b",
    "0b32e4d22": "f868c0afb329c5c3",
}
"""A hash of each release's files. Add a line for a new release, and never change one."""


def having(*names: str) -> pytest.MarkDecorator:
    """Parametrize a test with the fixtures of these cases."""
    return pytest.mark.parametrize(
        ("release", "name"), [one for one in FIXTURES if one[1] in names]
    )


def contents(home: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in home.rglob("*") if path.is_file()}


def test_no_fixture_has_changed() -> None:
    found = {}
    for files in DIRECTORY.glob("*/files"):
        digest = hashlib.sha256()
        for path, content in sorted(contents(files).items()):
            digest.update(f"{path.relative_to(files)} {len(content)} ".encode() + content)
        found[files.parent.name] = digest.hexdigest()[:16]
    assert found == DIGESTS


def test_each_format_is_recorded_as_it_is() -> None:
    recorded = [from_text(path.read_text()) for path in DIRECTORY.glob("*/formats.txt")]
    for tag, entries in list_formats().items():
        layouts = [formats[tag] for formats in recorded if tag in formats]
        assert layouts, f"{tag} has no fixtures; see docs/development/releases.md"
        for layout in layouts:
            assert entries == layout, f"{tag} has changed, so its version must be raised"


@pytest.mark.parametrize(("version", "rate"), [(14, 0.25), (15, 0.5)])
def test_an_operators_rate_has_included_adams_factor(version: int, rate: float) -> None:
    path = max((DIRECTORY / "b91319049/files/hogwild/out/checkpoints/log").glob("*.json"))
    manifest = json.loads(path.read_bytes()) | {"format": f"paramserver-checkpoint/{version}"}
    manifest["run"]["spec"] |= {"workers": 4, "local_optimizer": {"name": "adam"}}
    manifest["run"]["progress"]["learning_rate"] = 0.5
    migrate_manifest(manifest)
    assert manifest["run"]["progress"]["learning_rate"] == rate


def test_the_api_has_not_changed_incompatibly() -> None:
    assert not list(violations(from_text((DIRECTORY / "api.txt").read_text()), list_api()))


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"size": (int, 1)}, ""),
        ({"size": (int | None, 1), "added": (int, 0)}, ""),
        ({"size": (int, 1), "added": (int, ...)}, "needs a default"),
        ({"renamed": (int, 1)}, "file.parts[].size was removed"),
        ({"size": (str, 1)}, "has changed"),
        ({"size": (int, 2)}, "has changed"),
    ],
)
def test_which_changes_are_compatible(fields: dict, problem: str) -> None:
    def listed(part: type) -> dict[str, str]:
        return list_fields("file", create_model("File", parts=(list[part], ...)))

    old = create_model("Old", size=(int, 1))
    new = create_model("New", **fields)
    found = list(violations({"f": listed(old)}, {"f": listed(new)}))
    assert [problem in line for line in found] == ([True] if problem else [])


def test_the_values_of_a_default_record_are_listed() -> None:
    part = create_model("Part", size=(int, 1))
    old = list_fields("file", create_model("Old", part=(part, part())))
    assert old != list_fields("file", create_model("New", part=(part, part(size=2))))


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


@having(*(name for name, case in CASES.items() if case.read))
def test_models_predict_as_they_did(tmp_path: Path, release: str, name: str) -> None:
    home = copy_case(release, name, tmp_path)
    assert_expected(home, "read", CASES[name].read(home))


@having("dense", "asp", "hogwild", "schedule", "average", "downpour", "diloco", "solver")
def test_a_recipe_can_resume(tmp_path: Path, release: str, name: str) -> None:
    home = copy_case(release, name, tmp_path)
    checkpoint = load_latest(home / "out")
    recipe = recipe_of(checkpoint, [], {"data.path": str(home / "data.csv")})
    plan = RecipeTask(recipe, load_run_data(checkpoint, recipe)).plan("run")
    assert resume_plan(checkpoint, plan).resume.overrides == ()
    assert bool(checkpoint.manifest.notice) == (name in ("downpour", "diloco"))
    result = Result.from_json((home / "out/result.json").read_bytes())
    assert result.staleness.keys() == {"mean", "bound", "max_lead"}
    assert Recipe.model_validate(result.settings).mode == recipe.mode


@having("asp")
def test_a_restart_keeps_the_defaults_of_its_release(
    tmp_path: Path, release: str, name: str
) -> None:
    home = copy_case(release, name, tmp_path)
    checkpoint = load_latest(home / "out")
    loaded = load_recipe(home / "recipe.toml", resumed=stored_recipe(checkpoint))
    assert match_recipe(checkpoint, loaded.config) == checkpoint


def test_a_schedule_that_counted_pushes_stays_at_its_rate(tmp_path: Path) -> None:
    checkpoint = load_latest(copy_case("b9668e58", "schedule", tmp_path) / "out")
    minibatch = checkpoint.spec.minibatch_at(checkpoint.run["epochs_done"], 0, batch_size=8)
    minibatch += checkpoint.run["schedule_offset"]
    stored = CosineDecay(kind="cosine", start=0.1, steps=24).at(checkpoint.step)
    assert stored_recipe(checkpoint).train.build_optimizer().rate_at(minibatch) == pytest.approx(
        stored
    )


@having("follow")
async def test_a_live_model_has_ordinary_checkpoints(
    tmp_path: Path, release: str, name: str
) -> None:
    out = copy_case(release, name, tmp_path) / "out"
    newest = load_latest(out)
    assert "live models" in newest.manifest.notice
    assert not open_log(out).orphans()
    expected = json.loads((out.parent / "expected.json").read_text())["read"]
    for version in (3, 5, 6):  # an increment, one that a rollback has undone, and that rollback
        (folder,) = out.glob(f"checkpoints/*-version{version}-*")
        await export_model(load_latest(folder), out / "model.safetensors", save_recipe_model)
        np.testing.assert_allclose(predict(out.parent), expected[f"version {version}"], rtol=1e-5)


@having("script", "torch", "stopped", "local")
def test_a_script_has_its_settings_and_counters(tmp_path: Path, release: str, name: str) -> None:
    checkpoint = load_latest(copy_case(release, name, tmp_path) / "out")
    assert stored_script_config(checkpoint).takes_local_steps == (name == "local")
    assert checkpoint.spec.takes_local_steps == (name == "local")
    state = OpenState(checkpoint.directory / "state.safetensors", NUMPY)
    assert Counters.load(state.loop["progress"]).steps == checkpoint.step
    if name in ("stopped", "local"):  # of its second `prepare`
        latest = [(key, label) for key, label, is_latest, _ in state.tree["objects"] if is_latest]
        assert latest == [(1, "Sequential"), (4, "Adam")]


@having("ssh")
def test_the_record_of_an_ssh_run_is_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str, name: str
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(copy_case(release, name, tmp_path) / "state"))
    (record,) = find_records("night")
    info = record.read()
    assert info.holders == {"box1", "box2"}
    assert info.daemons.variables == {"KEY": "value"}
    assert info.appointment.host == "box1"
    assert info.appointment.proposers == ()
    if release != "b9668e58":
        assert Recipe.model_validate(info.origin.recipe).name == "digits"


@having("dense")
def test_a_run_recognizes_its_data_under_another_fingerprint(
    tmp_path: Path, release: str, name: str
) -> None:
    home = copy_case(release, name, tmp_path)
    checkpoint = load_latest(home / "out")
    path = home / "data.csv"
    spec = checkpoint.spec.model_copy(update={"data_fingerprint": "of another release"})
    checkpoint = replace(checkpoint, spec=spec)
    recipe = recipe_of(checkpoint, [], {"data.path": str(path)})
    check_same_data(checkpoint, recipe, load_dataset(recipe.data))
    path.write_text(path.read_text().replace(",r,", ",red,"))  # only the pipeline differs
    with pytest.raises(BadCheckpoint, match="has changed"):
        check_same_data(checkpoint, recipe, load_dataset(recipe.data))


@having("detached")
@pytest.mark.parametrize(("node", "model"), [("map", ClusterMap), ("config", TableRunSpec)])
def test_a_znode_is_read_unless_it_is_newer(
    release: str, name: str, node: str, model: type
) -> None:
    data = (DIRECTORY / release / "files" / name / f"znode-{node}.json").read_bytes()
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


def change_version(path: Path, digit: str) -> str:
    """Rewrite a file with a version that consists of ``digit``, and return its new format."""
    content = path.read_bytes()
    name, version = re.findall(rb"(paramserver-[a-z-]+/)([0-9]+)", content)[0]
    tag = name.decode() + digit * len(version)  # a safetensors header must keep its length
    if path.name == MARKER:
        content = marker("0123", tag)
    elif content.startswith(b'{"format"'):
        tag = name.decode() + str(int(digit * 3))
        content = forged(json.loads(content.splitlines()[0]) | {"format": tag}) + b"\n"
    else:
        content = content.replace(name + version, tag.encode())
    path.write_bytes(content)
    return tag


@pytest.mark.parametrize(
    ("release", "name"),
    [(release, name) for release, case in FIXTURES for name in READERS if READERS[name][0] == case],
)
def test_a_file_is_read_and_a_newer_one_is_named_and_kept(
    tmp_path: Path, release: str, name: str
) -> None:
    case, pattern, read = READERS[name]
    assert read(copy_case(release, case, tmp_path / "as written"))
    home = copy_case(release, case, tmp_path)
    tag = change_version(path := last(home, pattern), "9")
    before = contents(home)
    with pytest.raises(UserError, match=re.escape(f"{path}: it has the format '{tag}'")):
        read(home)
    assert contents(home) == before


@pytest.mark.parametrize("name", sorted(READERS.keys() - {"model"}))
def test_a_file_that_is_too_old_is_called_so_and_kept(tmp_path: Path, name: str) -> None:
    case, pattern, read = READERS[name]
    home = copy_case("0.1.0", case, tmp_path)
    change_version(path := last(home, pattern), "0")
    before = contents(home)
    with pytest.raises(UserError, match=f"{re.escape(str(path))}: .* is too old"):
        read(home)
    assert contents(home) == before
