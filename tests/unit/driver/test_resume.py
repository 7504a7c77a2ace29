"""What of a recipe may change where a run goes on."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.driver.resume import changes, recipe_of
from nodes.recipe.loading import load_recipe
from paramserver.errors import BadCheckpoint, ConfigurationError
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.restarts import latest_resume
from tests.harness.cluster import plan_of
from tests.harness.cluster import recipe_of as small


def stored(**changes: Any) -> Any:
    """A checkpoint of the digits recipe as an earlier version wrote it down."""
    recipe = load_recipe("digits", environ={}).config.dump()
    for layer in recipe["model"]["layers"]:
        del layer["type"]
    del recipe["model"]["input_shape"], recipe["device"]["memory"], recipe["device"]["tune"]
    recipe["train"].update(changes)
    return SimpleNamespace(spec=SimpleNamespace(recipe=recipe), directory=Path("somewhere"))


def test_keys_that_are_new_since_then_have_their_defaults() -> None:
    recipe = recipe_of(stored(), ["train.epochs=9"], {})
    assert recipe.train.epochs == 9
    assert recipe.model.layers == load_recipe("digits").config.model.layers


def test_how_a_run_trains_on_may_change_and_is_said() -> None:
    sets = [
        *("train.batch_size=64", "train.learning_rate=0.5", "train.clip_norm=1", "staleness=2"),
        *("checkpoint.every=5", "early_stopping.max_seconds=9", "cluster.timeout=5"),
    ]
    recipe = recipe_of(stored(), sets, {})
    assert (recipe.train.batch_size, recipe.train.learning_rate) == (64, 0.5)
    said = changes(stored(), recipe)
    for one in ("train.batch_size = 64 (was 32)", "staleness = 2 (was 4)", "checkpoint.every"):
        assert one in said
    assert "timeout" not in said, "a place is no matter of training"
    assert changes(stored(), recipe_of(stored(), [], {})) == ""


def test_a_run_that_asks_for_local_peers_leaves_its_zookeeper() -> None:
    given = stored()
    given.spec.recipe["cluster"]["zookeeper"] = {"address": "zoo:2181"}
    assert recipe_of(given, [], {}).cluster.zookeeper.address == "zoo:2181"
    assert recipe_of(given, [], {"cluster.peers": 2}).cluster.zookeeper.address is None


def test_a_checkpoint_does_not_choose_what_is_sent_to_zookeeper() -> None:
    given = stored()
    given.spec.recipe["cluster"]["zookeeper"] = {"address": "zoo:2181", "auth_file": "/stored"}
    option = "cluster.zookeeper.auth_file"
    with pytest.raises(ConfigurationError, match=rf"use --set {option}=FILE$"):
        recipe_of(given, [], {})
    again = recipe_of(given, [f"{option}=/own"], {})
    assert again.cluster.zookeeper.auth_file == Path("/own")
    assert recipe_of(given, [], {"cluster.peers": 2}).cluster.zookeeper.auth_file is None


def test_what_the_checkpoint_rests_on_may_not_change() -> None:
    for given in ("seed=5", "train.optimizer=adam", "train.microbatches=3", "data.test=0.3"):
        with pytest.raises(ConfigurationError, match=r"cannot change when resuming \(it is"):
            recipe_of(stored(), [given], {})
    with pytest.raises(ConfigurationError, match=r"model\.layers: cannot change"):
        recipe_of(stored(), ["model.layers.0.units=3"], {})


def test_defaults_of_the_cluster_follow_what_is_given_now() -> None:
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


@pytest.mark.parametrize("damage", [{}, {"train": 3}, {"cluster": []}, {"model": {"layers": []}}])
def test_a_damaged_recipe_is_one_line(damage: dict[str, Any]) -> None:
    checkpoint = stored()
    checkpoint.spec.recipe = {**checkpoint.spec.recipe, **damage} if damage else {}
    with pytest.raises(BadCheckpoint, match=r"manifest\.json is corrupt: recipe\.[^\n]*\Z"):
        recipe_of(checkpoint, [], {})


def test_the_microbatches_of_a_step_are_those_of_the_run_on_however_many_workers_it_goes_on() -> (
    None
):
    layers = [{"units": 8}, {"type": "batch_norm"}, {"units": 10}]
    plan = plan_of(small(model={"layers": layers}, train__batch_size=10))
    before = plan.spec(workers=2, min_workers=2, min_shards=1)
    checkpoint = SimpleNamespace(spec=before)
    resume: Any = SimpleNamespace(checkpoint=checkpoint, attempt=2, batch_size=10, overrides=())
    after = replace(plan, resume=resume).spec(workers=6, min_workers=6, min_shards=1)
    assert (after.table.microbatches, after.min_workers) == (2, 6)


def resumed_from(checkpoint: Path, attempt: int, *changed: str) -> Plan:
    nothing: Any = None
    resume: Any = SimpleNamespace(
        checkpoint=SimpleNamespace(directory=checkpoint), overrides=changed, attempt=attempt
    )
    return Plan(nothing, "run", 60.0, 3, resume=resume)


def test_the_command_to_go_on_repeats_what_no_checkpoint_has_yet(tmp_path: Path) -> None:
    first, second = (tmp_path / "checkpoints" / f"run-{one}-000000080" for one in (1, 2))
    first.mkdir(parents=True)
    plan = resumed_from(first, 2, "train.epochs=9", "train.learning_rate=900.0")
    start = f"paramserver train --resume {tmp_path}"
    again = plan.resume_command(tmp_path, "--set", "train.learning_rate=0.1")
    assert again == f"{start} --set train.epochs=9 --set train.learning_rate=0.1"
    second.mkdir()
    assert plan.resume_command(tmp_path) == start


def test_the_command_to_go_on_gives_the_credentials_again(tmp_path: Path) -> None:
    (tmp_path / "checkpoints" / "run-1-000000080").mkdir(parents=True)
    recipe = small(cluster={"zookeeper": {"address": "zoo:2181", "auth_file": "/own"}})
    plan = plan_of(recipe)
    start = f"paramserver train --resume {tmp_path}"
    assert plan.resume_command(tmp_path) == f"{start} --set cluster.zookeeper.auth_file=/own"


def test_a_run_that_went_back_does_not_go_on_from_what_it_gave_up(tmp_path: Path) -> None:
    folder = tmp_path / "checkpoints"
    early, given_up, own = (
        folder / f"run-{one}" for one in ("1-000000080", "1-000000240", "2-000000120")
    )
    for one in (early, given_up):
        one.mkdir(parents=True)
    plan = resumed_from(early, 2, "train.learning_rate=0.01")
    assert plan.resume_command(tmp_path) == (
        f"paramserver train --resume {early} --set train.learning_rate=0.01"
    )
    assert latest_resume(plan, tmp_path) is plan.resume
    own.mkdir()
    assert plan.resume_command(tmp_path) == f"paramserver train --resume {tmp_path}"
    assert latest_resume(plan, tmp_path) is plan.resume, "its own is damaged"
