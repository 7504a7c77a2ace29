"""A script's run refuses settings without an effect, and keeps the others when it resumes."""

from typing import Any

import pytest

from nodes.frameworks.settings import load_script_config
from paramserver.config import ScriptRunSpec
from paramserver.errors import ConfigurationError
from tests.harness.checkpoints import unwritten


@pytest.mark.parametrize(
    ("sets", "message"),
    [
        (["scale_learning_rate=false"], "scale_learning_rate.*--local-steps"),
        (["train.compression=int8", "train.top_k_density=0.2"], "requires train.compression"),
        (["train.local_steps=auto", "train.compression=bf16"], 'train.compression.*"int4"'),
        (["cluster.peers=2", "cluster.shards=1"], "either peers, or shards and workers"),
        (['warn_only=["all"]'], "warn_only.*admission"),
    ],
)
def test_settings_without_an_effect_are_refused(sets: list[str], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        load_script_config(sets, {})


def checkpoint_with(*sets: str) -> Any:
    recipe = {"settings": load_script_config(sets, {}).dump()}
    return unwritten(ScriptRunSpec(name="r", recipe=recipe))


def test_settings_survive_a_resume() -> None:
    sets = ("train.local_steps=7", "checkpoint.every=5", "cluster.workers=3")
    assert load_script_config([], {}, checkpoint_with(*sets)) == load_script_config(sets, {})
    changed = load_script_config(
        ["scale_learning_rate=false"], {"cluster.peers": 1}, checkpoint_with(*sets)
    )
    assert (changed.train.local_steps, changed.scale_learning_rate) == (7, False)
    assert changed.cluster.worker_count == 1


def test_a_resume_may_change_the_kind_of_steps_and_takes_its_defaults() -> None:
    local = {"train.local_steps": "auto"}
    synchronous = {"train.local_steps": 1}
    stored = checkpoint_with("train.compression=top_k", "train.top_k_density=0.2")
    assert load_script_config([], local, stored).dump() == load_script_config([], local).dump()
    stored = checkpoint_with("train.local_steps=auto", "scale_learning_rate=false")
    assert load_script_config([], synchronous, stored).dump() == load_script_config([], {}).dump()
    assert load_script_config(["train.local_steps=1"], {}, stored).train.compression is None


@pytest.mark.parametrize("change", ["seed=1", "train.microbatches=2"])
def test_the_examples_of_a_step_cannot_change_on_resume(change: str) -> None:
    with pytest.raises(ConfigurationError, match=f"{change.partition('=')[0]}: cannot change"):
        load_script_config([change], {}, checkpoint_with())


def test_local_steps_keep_workers_in_use_only_if_told_to(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PARAMSERVER_CLUSTER__MIN_IN_USE")
    sets = ["train.local_steps=auto", "cluster.workers=3"]
    assert load_script_config(sets, {}).cluster.min_in_use == 1
    assert load_script_config([*sets, "cluster.min_in_use=2"], {}).cluster.min_in_use == 2
    resumed = load_script_config([], {"cluster.workers": 4}, checkpoint_with(*sets))
    assert resumed.cluster.min_in_use == 1
    switched = load_script_config(sets[:1], {}, checkpoint_with(*sets[1:]))
    assert switched.cluster.min_in_use == 1


def test_a_resume_can_turn_a_check_into_a_warning() -> None:
    stored = checkpoint_with('warn_only=["split"]')
    assert load_script_config([], {}, stored).warn_only == ["split"]
    assert load_script_config([], {"warn_only": ["drift"]}, stored).warn_only == ["drift"]


def test_a_checkpoint_cannot_open_the_run_to_other_machines() -> None:
    stored = checkpoint_with("cluster.host=0.0.0.0", "cluster.insecure=true", "launch.on=ray")
    config = load_script_config([], {}, stored)
    assert (config.cluster.host, config.cluster.insecure) == ("127.0.0.1", False)
    assert config.launch.on == "local"
