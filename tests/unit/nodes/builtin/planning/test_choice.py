"""What `paramserver plan` advises for a machine with known timings, and how it prints that."""

from __future__ import annotations

import json
import shlex
from typing import get_args

import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.planning.choice import Planner
from nodes.builtin.planning.report import WIDTH, PlanReport
from nodes.builtin.planning.variants import find_variants
from nodes.builtin.recipe.loading import load_recipe
from paramserver.config.spec.table import CodecName
from paramserver.errors import UserError
from paramserver.monitor.planning.timings import CodecTimings, Link, Timings
from paramserver.monitor.planning.traffic import Cluster

CODECS = dict.fromkeys(get_args(CodecName), CodecTimings())
TIMINGS = Timings(((1, 0.01), (32, 0.32)), 0.0, 0.0, 0.0, CODECS, contention=0.0)
PEERS = Cluster(4, 4, 1, colocated=True)
WIDE = "model.layers=[{units=4096},{units=10}] cluster.min_slice_bytes=4096"
"""1.2 MB of weights; digits has 45 minibatches per epoch."""
BATCH_NORM = 'model.layers=[{units=64},{type="batch_norm"},{units=10}]'


def report(
    sets: str, mbit: float, cluster: Cluster = PEERS, *, standing: bool = False
) -> PlanReport:
    recipe = load_recipe("digits", sets=sets.split(), environ={}).config
    variants = find_variants(recipe, load_dataset(recipe.data))
    planner = Planner(variants, cluster, Link.nominal(mbit * 1e6, 0.001), TIMINGS, standing)
    arguments = ["digits", *(word for text in sets.split() for word in ("--set", text))]
    return PlanReport(planner, planner.plan(), "a device", "given", arguments, ["--join", "a:1"])


@pytest.mark.parametrize(
    ("sets", "mbit", "mode", "workers", "local_steps"),
    [
        ("train.epochs=1000", 10_000, "bsp", 4, None),
        ("train.epochs=1", 100, "bsp int8", 4, None),
        ("train.epochs=1000", 20, "diloco", 4, 20),
        ("train.epochs=1000", 0.5, "diloco", 4, 200),
        ("train.epochs=25", 20, "diloco", 4, 10),
        ("train.epochs=12", 20, "diloco", 2, 10),
        ("train.epochs=25", 0.5, "diloco int8", 2, 20),
        ("train.epochs=5", 1, None, None, None),
    ],
)
def test_most_exact_mode_that_is_nearly_the_fastest_is_advised(
    sets: str, mbit: float, mode: str | None, workers: int | None, local_steps: int | None
) -> None:
    best = report(f"{WIDE} {sets}", mbit).plan.best
    found = best and (best.variant.name, best.workers, best.settings.get("train.local_steps"))
    assert found == (mode and (mode, workers, local_steps))


def test_short_run_on_a_slow_link_stays_on_one_machine() -> None:
    text = " ".join(report(f"{WIDE} train.epochs=5", 1).text().split())
    assert "Use one machine" in text
    assert "train.epochs=5 --peers 1" in text
    assert "too short for DiLoCo" in text
    assert "With a longer run of 50 epochs, diloco" in text
    assert "not time to accuracy" in text


@pytest.mark.parametrize(
    "sets",
    [
        "",
        "train.microbatches=2",
        "consistency=bsp",
        "consistency=ssp",
        "mode=diloco train.local_steps=7",
        "mode=average train.local_steps=5",
        "train.compression=top_k train.top_k_density=0.1",
    ],
)
@pytest.mark.parametrize("mbit", [30, 10_000])
def test_printed_command_trains_what_was_predicted(sets: str, mbit: float) -> None:
    made = report(f"{WIDE} train.epochs=100 {sets}", mbit)
    text, command, best = made.text(), made.command, made.plan.best
    assert max(map(len, text.splitlines())) <= WIDTH
    printed = text[text.index("  paramserver train") :].split("\n\n")[0]
    assert shlex.split(printed.replace("\\\n", "")) == command
    assert json.loads(json.dumps(made.document(), allow_nan=False))["command"] == command
    assert best is not None
    again = report(
        " ".join(command[at + 1] for at, word in enumerate(command) if word == "--set"),
        mbit,
        Cluster(best.workers, best.workers, 1, colocated=True),
    )
    assert again.plan.configured.prediction == best.prediction


def test_less_inner_momentum_is_suggested_only_for_short_rounds() -> None:
    sets = f"{WIDE} train.epochs=1000 train.optimizer=adam"
    assert "train.beta1=0.5" in report(sets, 20).text()
    assert "train.beta1=0.5" not in report(sets, 0.5).text()


def test_modes_that_a_recipe_cannot_use_are_named_with_the_reason() -> None:
    made = report(BATCH_NORM, 100, Cluster(64, 1, 1))
    assert "This recipe cannot use asp: model.layers: batch_norm needs" in made.text()
    assert not any(option.variant.name.startswith("asp") for option in made.plan.options)
    largest = next(option for option in made.plan.options if option.workers == 64)
    assert largest.settings == {"train.microbatches": 16}, "two examples each"


@pytest.mark.parametrize("sets", ["train.solver=lbfgs", "mode=downpour"])
def test_recipe_outside_the_model_is_refused(sets: str) -> None:
    with pytest.raises(UserError, match="the cost model does not cover"):
        report(sets, 100)


def test_fewer_workers_than_a_running_cluster_has_are_a_limit() -> None:
    made = report("train.epochs=1", 100, Cluster(200, 1, 1), standing=True)
    assert made.plan.best is not None
    assert made.plan.best.workers <= 32
    assert made.command[-1] == f"cluster.max_workers={made.plan.best.workers}"


def test_changes_of_the_cluster_are_suggested_if_they_help() -> None:
    def changes(cluster: Cluster) -> str:
        plan = report(f"{WIDE} train.epochs=1", 60, cluster).plan
        return " ".join(change for change, _ in plan.alternatives)

    assert "16 shards" in changes(Cluster(16, 1, 1))
    assert "replicas" not in changes(Cluster(16, 1, 2))
    assert "replicas" not in changes(Cluster(4, 4, 2, colocated=True)), "backups serve the weights"
    assert "cluster.replicas=1" in changes(Cluster(4, 4, 2))


@pytest.mark.parametrize("cluster", [Cluster(10_000, 1, 2), Cluster(10_000, 10_000, 2, True)])
def test_ten_thousand_workers_fit_the_terminal(cluster: Cluster) -> None:
    text = report(f"{WIDE} train.epochs=1000000", 1000, cluster).text()
    assert max(map(len, text.splitlines())) <= WIDTH
    assert "No run above 512 workers" in text


def test_a_speedup_that_the_pauses_undo_is_explained() -> None:
    note = "A speedup leaves out the waits"
    assert note in report(f"{WIDE} train.epochs=1", 0.5).text()
    assert note not in report(f"{WIDE} train.epochs=1000", 20).text()
