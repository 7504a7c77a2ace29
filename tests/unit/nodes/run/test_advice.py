"""The line that explains a run's speed."""

from __future__ import annotations

import re
from typing import Any

import pytest

from nodes.builtin.recipe.loading import load_recipe
from nodes.run.advice import PLAN, explain_script_speed, explain_speed
from tests.harness.cluster import recipe_of

USES = ("compute", "network", "waiting")
COMPUTE, NETWORK, WAITING = [(8, 1, 1)] * 2, [(30, 62, 8)] * 2, [(4, 1, 5)] * 2
UNEQUAL = [(9, 1, 0), (1, 1, 8)]
AVERAGE, SOLVER = "mode=average train.local_steps=10", "train.solver=lbfgs"


def breakdown(workers: list[tuple[int, int, int]]) -> Any:
    return {
        "total": {use: sum(worker[at] for worker in workers) for at, use in enumerate(USES)},
        "workers": {str(at): dict(zip(USES, one, strict=True)) for at, one in enumerate(workers)},
    }


def explain(
    workers: list[tuple[int, int, int]],
    sets: str = "",
    *,
    local: bool = True,
    examples: int = 10**6,
) -> Any:
    recipe = load_recipe("digits", sets=sets.split(), environ={}).config
    return explain_speed(
        breakdown(workers), recipe, parameters=10**7, examples=examples, local=local
    )


def test_main_use_of_the_time_is_named() -> None:
    assert explain([]) is None
    assert explain(COMPUTE) == (
        "80 % of the time went to compute: workers on more machines or GPUs should help"
    )
    assert explain(NETWORK) == (
        "62 % of the time went to the network: try a larger --batch-size, "
        "or --set mode=average --set train.local_steps=10"
    )
    assert explain(WAITING) == (
        "50 % of the time went to waiting: try a larger --batch-size, or --consistency ssp"
    )
    assert explain(UNEQUAL) == (
        "40 % of the time went to waiting, with unequal loads: try more train.microbatches, "
        "or a larger --batch-size, or --consistency asp"
    )


@pytest.mark.parametrize(
    ("workers", "sets", "ending"),
    [
        (COMPUTE, "train.microbatches=2", "should help, with more train.microbatches"),
        (COMPUTE, "train.microbatches=8", "should help"),
        (NETWORK, "consistency=asp", "or --set mode=delta --set train.local_steps=10"),
        (NETWORK, AVERAGE, "--batch-size, or --set train.local_steps=20"),
        (NETWORK, SOLVER, "went to the network"),
        (WAITING, "consistency=ssp", "or a larger --staleness"),
        (WAITING, "consistency=asp", "try a larger --batch-size"),
        (UNEQUAL, "consistency=ssp", "try a larger --staleness, or --consistency asp"),
        (UNEQUAL, "consistency=asp", "try removing the slowest worker"),
        (UNEQUAL, SOLVER, "try more train.microbatches"),
    ],
)
def test_advice_fits_the_run(workers: list[tuple[int, int, int]], sets: str, ending: str) -> None:
    assert explain(workers, sets).endswith(ending)


def test_fewer_bytes_and_more_shards_are_suggested_only_across_machines() -> None:
    assert explain(NETWORK, local=False).endswith(
        "--batch-size, or --set mode=diloco --set train.local_steps=50, or --set "
        f"train.compression=int8, or more shards; {PLAN}"
    )


def test_only_a_run_that_is_slow_across_machines_points_to_the_plan() -> None:
    assert explain(WAITING, local=False).endswith(PLAN)
    for line in (
        explain(NETWORK),
        explain(COMPUTE, local=False),
        explain(NETWORK, SOLVER, local=False),
    ):
        assert PLAN not in line


@pytest.mark.parametrize(
    ("sets", "minibatches", "suggested"),
    [
        ("", 479, None),
        ("", 480, 10),
        ("", 1000, 20),
        ("mode=diloco train.local_steps=20", 1000, None),
        ("mode=diloco train.local_steps=20", 1500, 30),
        ("mode=diloco train.local_steps=20", 10**6, 50),
    ],
)
def test_suggested_local_steps_leave_two_workers_enough_rounds(
    sets: str, minibatches: int, suggested: int | None
) -> None:
    sets += " train.epochs=1 train.batch_size=10"
    line = explain(NETWORK, sets, local=False, examples=10 * minibatches)
    assert re.findall(r"local_steps=(\d+)", line) == ([str(suggested)] if suggested else [])


@pytest.mark.parametrize("workers", [NETWORK, WAITING, UNEQUAL])
def test_diloco_is_advised_to_hide_its_exchanges(workers: Any) -> None:
    line = explain(workers, "mode=diloco diloco.overlap=false", local=False, examples=1)
    assert line.endswith(
        "of the time went to the network and waiting: try --set diloco.overlap=true, "
        f"or --set train.compression=int8; {PLAN}"
    )


def test_no_worker_is_blamed_if_all_wait_alike() -> None:
    assert "unequal" not in explain([(4, 1, 5), (1, 4, 5)])


def test_loads_are_equal_if_one_worker_waits_for_the_transfers_of_another() -> None:
    assert "unequal" not in explain([(41, 7, 52), (42, 33, 25)])


def test_worker_that_barely_took_part_is_not_compared() -> None:
    assert "unequal" not in explain([(40, 10, 50), (1, 0, 0)])


def test_steps_too_small_for_a_second_worker_are_not_an_unequal_load() -> None:
    assert "waiting: try a larger --batch-size" in explain([(55, 10, 35), (2, 1, 97)])


@pytest.mark.parametrize(
    "sets",
    [
        *("", "consistency=ssp", "consistency=asp", AVERAGE, SOLVER, "mode=delta", "mode=downpour"),
        *("train.gradient_chunks=2", "train.reset_every=100", "mode=diloco"),
    ],
)
def test_suggested_settings_are_accepted(sets: str) -> None:
    for workers in (NETWORK, WAITING, UNEQUAL):
        for option in f"{explain(workers, sets)}, or {explain(workers, sets, local=False)}".split(
            ", or "
        ):
            suggested = re.findall(r"--set ([^\s;]+)", option)
            suggested += [f"consistency={x}" for x in re.findall(r"--consistency (\w+)", option)]
            load_recipe("digits", sets=[*sets.split(), *suggested], environ={})


@pytest.mark.parametrize(
    ("workers", "microbatches", "advice"),
    [
        (COMPUTE, None, "should help"),
        (COMPUTE, 3, "should help"),
        (COMPUTE, 2, "should help, with more microbatches"),
        (NETWORK, None, "try a larger batch size"),
    ],
)
def test_advice_for_a_script(workers: Any, microbatches: int | None, advice: str) -> None:
    assert str(explain_script_speed(breakdown(workers), microbatches)).endswith(advice)


def test_local_steps_are_not_suggested_for_sparse_layers() -> None:
    recipe = recipe_of(model__layers=[{"type": "sparse_linear"}])
    advice = explain_speed(breakdown(NETWORK), recipe, parameters=1, examples=10**6, local=False)
    assert str(advice).endswith("--batch-size, or --set train.compression=int8"), "nor can it plan"
