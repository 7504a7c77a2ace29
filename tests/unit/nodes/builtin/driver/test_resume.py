"""Which recipe keys may change on resume, and the suggested resume command."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.builtin.driver.resume import match_recipe, recipe_of, stored_recipe
from nodes.builtin.recipe.loading import load_recipe
from nodes.run.driver.resume import describe_changes
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import load_latest, open_log
from paramserver.errors import BadCheckpoint, ConfigurationError
from paramserver.training.driver.plan import Plan, Resume
from tests.harness.checkpoints import SPEC, manifest_path, prepare, save, unwritten
from tests.harness.cluster import plan_of
from tests.harness.cluster import recipe_of as small


def stored(**changes: Any) -> Any:
    """Return a fake checkpoint of the digits recipe that lacks some optional keys."""
    recipe = load_recipe("digits", environ={}).config.dump()
    for layer in recipe["model"]["layers"]:
        del layer["type"]
    del recipe["model"]["input_shape"], recipe["device"]["memory"], recipe["device"]["tune"]
    recipe["train"].update(changes)
    spec = SPEC.model_copy(update={"recipe": recipe})
    return replace(unwritten(spec), run={"learning_rate": None})


def test_missing_keys_get_their_defaults() -> None:
    recipe = recipe_of(stored(), ["train.epochs=9"], {})
    assert recipe.train.epochs == 9
    assert recipe.model.layers == load_recipe("digits").config.model.layers


def test_training_keys_may_change_and_are_reported() -> None:
    sets = [
        *("train.batch_size=64", "train.learning_rate=0.5", "train.clip_norm=1", "train.warmup=2"),
        *("checkpoint.every=5", "early_stopping.max_seconds=9", "cluster.timeout=5"),
    ]
    recipe = recipe_of(stored(), sets, {})
    assert (recipe.train.batch_size, recipe.train.learning_rate) == (64, 0.5)
    (description,) = describe_changes(stored_recipe(stored()), recipe, local=True)
    for one in ("train.batch_size = 64 (was 32)", "train.warmup = 2 (was 0)", "checkpoint.every"):
        assert one in description
    assert "timeout" not in description, "cluster settings are not training changes"
    assert not describe_changes(stored_recipe(stored()), recipe_of(stored(), [], {}), local=True)


def test_operators_learning_rate_replaces_the_schedule_unless_overridden() -> None:
    given = stored(learning_rate=0.1, warmup=5)
    given.run["learning_rate"] = 0.5
    train = recipe_of(given, [], {}).train
    assert (train.learning_rate, train.warmup) == (0.5, 0)
    assert recipe_of(given, ["train.learning_rate=0.1"], {}).train.learning_rate == 0.1


def test_operators_learning_rate_outlasts_an_unchanged_recipe(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("nodes.builtin.driver.resume.without_operators_rate", lambda _: "dropped")
    given: Any = stored()
    for sets, expected in (
        ([], given),
        (["train.epochs=99"], given),
        (["train.warmup=7"], "dropped"),
    ):
        assert match_recipe(given, load_recipe("digits", sets=sets, environ={}).config) == expected


def test_local_peers_override_stored_zookeeper() -> None:
    given = stored()
    given.spec.recipe["cluster"]["zookeeper"] = {"address": "zoo:2181"}
    assert recipe_of(given, [], {}).cluster.zookeeper.address == "zoo:2181"
    assert recipe_of(given, [], {"cluster.peers": 2}).cluster.zookeeper.address is None


def test_manager_is_not_taken_from_a_checkpoint_but_named() -> None:
    given = stored()
    given.spec.recipe["cluster"]["max_workers"] = 8
    given.spec.recipe["device"]["cores"] = 16
    local = recipe_of(given, [], {})
    assert (local.cluster.max_workers, local.device.cores) == (8, 16)
    assert recipe_of(given, [], {"cluster.peers": 3}).cluster.max_workers is None
    given.spec.recipe["launch"]["on"] = "slurm"
    recipe = recipe_of(given, [], {})
    assert (recipe.launch.on, recipe.cluster.max_workers, recipe.device.cores) == (
        "local",
        None,
        None,
    )
    (note,) = describe_changes(stored_recipe(given), recipe, local=True)
    assert "add --on slurm" in note


def test_credentials_are_not_taken_from_a_checkpoint() -> None:
    given = stored()
    given.spec.recipe["cluster"]["zookeeper"] = {"address": "zoo:2181", "auth_file": "/stored"}
    option = "cluster.zookeeper.auth_file"
    with pytest.raises(ConfigurationError, match=rf"use --set {option}=FILE$"):
        recipe_of(given, [], {})
    again = recipe_of(given, [f"{option}=/own"], {})
    assert again.cluster.zookeeper.auth_file == Path("/own")
    assert recipe_of(given, [], {"cluster.peers": 2}).cluster.zookeeper.auth_file is None


def test_immutable_keys_are_rejected_on_resume() -> None:
    for given in ("seed=5", "train.optimizer=adam", "train.microbatches=3", "data.test=0.3"):
        with pytest.raises(ConfigurationError, match=r"cannot change when resuming \(it is"):
            recipe_of(stored(), [given], {})
    with pytest.raises(ConfigurationError, match=r"model\.layers: cannot change"):
        recipe_of(stored(), ["model.layers.0.units=3"], {})


@pytest.mark.parametrize(
    ("sets", "codec", "other"), [([], "int2", "none"), (["train.compression=none"], None, "int2")]
)
def test_a_resumed_run_keeps_the_compression_of_its_deltas(
    sets: list[str], codec: str | None, other: str
) -> None:
    recipe = load_recipe("digits", sets=["consistency=asp", *sets], environ={}).config
    checkpoint = stored()
    checkpoint.spec.recipe.update(recipe.dump())
    assert recipe_of(checkpoint, [], {}).train.compression == codec
    assert recipe_of(checkpoint, sets, {}).train.compression == codec
    match_recipe(checkpoint, recipe)
    with pytest.raises(ConfigurationError, match=r"train\.compression: cannot change"):
        recipe_of(checkpoint, [f"train.compression={other}"], {})


def test_cluster_defaults_follow_new_overrides() -> None:
    assert recipe_of(stored(), ["cluster.timeout=2.5"], {}).cluster.session_timeout == 1.0
    assert recipe_of(stored(), ["cluster.session_timeout=20"], {}).cluster.timeout == 20
    dedicated = recipe_of(stored(), ["cluster.shards=1", "cluster.workers=3"], {}).cluster
    assert (dedicated.peers, dedicated.shard_count, dedicated.worker_count) == (None, 1, 3)
    given = stored()
    given.spec.recipe["cluster"].update(timeout=5.0, session_timeout=3.0)
    again = recipe_of(given, [], {}).cluster
    assert (again.timeout, again.session_timeout) == (5.0, 3.0)
    with pytest.raises(ConfigurationError, match="session_timeout: must not exceed"):
        recipe_of(given, ["cluster.timeout=2"], {})


@pytest.mark.parametrize("damage", [{"train": 3}, {"cluster": []}, {"model": {"layers": []}}])
def test_corrupt_recipe_gives_a_one_line_error(damage: dict[str, Any]) -> None:
    checkpoint = stored()
    checkpoint.spec.recipe.update(damage)
    with pytest.raises(BadCheckpoint, match=r"manifest is corrupt: recipe\.[^\n]*\Z"):
        recipe_of(checkpoint, [], {})


def test_checkpoint_of_a_custom_task_is_not_called_corrupt() -> None:
    checkpoint = stored()
    checkpoint.spec.recipe.clear()
    with pytest.raises(BadCheckpoint, match="has no recipe"):
        recipe_of(checkpoint, [], {})


def test_microbatch_count_is_kept_when_resuming_with_more_workers() -> None:
    layers = [{"units": 8}, {"type": "batch_norm"}, {"units": 10}]
    plan = plan_of(small(model={"layers": layers}, train__batch_size=96))
    before = plan.spec(workers=2, min_workers=2, min_shards=1)
    checkpoint = unwritten(before)
    resume: Any = SimpleNamespace(checkpoint=checkpoint, batch_size=96, overrides=())
    after = replace(plan, resume=resume).spec(workers=6, min_workers=6, min_shards=1)
    assert (after.table.microbatches, after.min_workers) == (2, 6)


def resumed_from(location: Path, *changed: str) -> Plan:
    nothing: Any = None
    resume = Resume(load_latest(location), overrides=changed)
    return Plan(
        nothing, "run", 60.0, 3, resume=resume, log=RunLog(open_log(resume.checkpoint.home))
    )


def write_checkpoint(plan: Plan, step: int) -> None:
    assert plan.log is not None
    plan.log.commit(*prepare(plan.log, step, attempt=2))


def test_resume_command_repeats_overrides_not_yet_checkpointed(tmp_path: Path) -> None:
    save(tmp_path, 80)
    plan = resumed_from(tmp_path, "train.epochs=9", "train.learning_rate=900.0")
    start = f"paramserver train --resume {tmp_path}"
    again = plan.resume_command(tmp_path, "--set", "train.learning_rate=0.1")
    assert again == f"{start} --set train.epochs=9 --set train.learning_rate=0.1"
    write_checkpoint(plan, 80)
    assert plan.resume_command(tmp_path) == start


def test_resume_command_repeats_the_auth_file(tmp_path: Path) -> None:
    save(tmp_path, 80)
    recipe = small(cluster={"zookeeper": {"address": "zoo:2181", "auth_file": "/own"}})
    plan = plan_of(recipe)
    start = f"paramserver train --resume {tmp_path}"
    assert plan.resume_command(tmp_path) == f"{start} --set cluster.zookeeper.auth_file=/own"


def test_rolled_back_run_ignores_abandoned_checkpoints(tmp_path: Path) -> None:
    early = save(tmp_path, 80)
    _ = save(tmp_path, 240)
    plan = resumed_from(early, "train.learning_rate=0.01")
    assert plan.resume_command(tmp_path) == (
        f"paramserver train --resume {early} --set train.learning_rate=0.01"
    )
    assert plan.latest_resume() is plan.resume
    write_checkpoint(plan, 120)
    assert plan.resume_command(tmp_path) == f"paramserver train --resume {tmp_path}"
    own = plan.latest_resume()
    assert own is not None
    assert own.checkpoint.step == 120
    with pytest.raises(BadCheckpoint) as caught:
        own.checkpoint.read("a damaged slice")
    assert own.fall_back(caught.value).checkpoint.step == 80
    manifest_path(own.checkpoint.directory).write_bytes(b"")
    again = plan.latest_resume()
    assert again is not None
    assert again.checkpoint.step == 80


def test_fallback_keeps_the_batch_size_and_the_rate_of_the_resumed_run(tmp_path: Path) -> None:
    save(tmp_path, 80)
    save(tmp_path, 160)
    plan = resumed_from(tmp_path)
    changed = {"batch_size": 7, "learning_rate": 0.25}
    assert plan.resume is not None
    newest = plan.resume.checkpoint
    plan = replace(plan, resume=Resume(replace(newest, run={**newest.run, **changed})))
    assert plan.resume is not None
    write_checkpoint(plan, 240)
    manifest_path(load_latest(tmp_path).directory).write_bytes(b"")
    restarted = plan.latest_resume()
    older = plan.resume.fall_back(BadCheckpoint("damaged"))
    for resume, step in ((restarted, 160), (older, 80)):
        assert resume is not None
        found = resume.checkpoint.step, resume.batch_size, resume.checkpoint.run["learning_rate"]
        assert found == (step, 7, 0.25)


def test_a_rate_that_replaces_a_schedule_is_one_change() -> None:
    schedule = 'train.learning_rate={kind="cosine", start=0.1, end=0.01, steps=9}'
    before = recipe_of(stored(), [schedule], {})
    now = recipe_of(stored(), ["train.learning_rate=0.5"], {})
    (note,) = describe_changes(before, now, local=True)
    assert "train.learning_rate = 0.5 (was {'end': 0.01, 'kind': 'cosine'," in note
    assert "None" not in note
