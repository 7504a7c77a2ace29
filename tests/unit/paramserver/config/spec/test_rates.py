"""Learning rate schedules against their closed forms, and invalid schedules."""

import json
import math

import numpy as np
import pytest
from pydantic import ValidationError

from paramserver.config.spec.table import Optimizer


def test_constant_rate() -> None:
    optimizer = Optimizer(learning_rate=1)
    assert [optimizer.rate_at(update) for update in (0, 1, 10**6)] == [1.0, 1.0, 1.0]


def test_numpy_scalars_are_accepted() -> None:
    half = np.float32(0.5)
    optimizer = Optimizer(
        name="momentum", learning_rate=half, momentum=[[np.int64(0), np.array(0.5)]]
    )
    assert optimizer == Optimizer(name="momentum", learning_rate=0.5, momentum=[[0, 0.5]])
    wave = {"kind": "cosine", "start": half, "steps": np.int64(9)}
    assert Optimizer(learning_rate=wave).rate_at(0) == 0.5


def test_piecewise_constant_rate() -> None:
    optimizer = Optimizer(learning_rate=[[0, 0.1], [100, 0.01], [200, 0.0]])
    assert [optimizer.rate_at(update) for update in (0, 99, 100, 199, 200, 10**9)] == [
        0.1,
        0.1,
        0.01,
        0.01,
        0.0,
        0.0,
    ]


@pytest.mark.parametrize("update", [0, 1, 99, 100, 101, 250, 999, 1000, 5000])
def test_decay_schedules_match_their_closed_forms(update: int) -> None:
    step = Optimizer(learning_rate={"kind": "step", "start": 0.4, "factor": 0.5, "every": 100})
    assert step.rate_at(update) == pytest.approx(0.4 / 2 ** (update // 100), rel=1e-14)
    falling = Optimizer(
        learning_rate={"kind": "exponential", "start": 0.4, "factor": 0.5, "every": 100}
    )
    assert falling.rate_at(update) == pytest.approx(0.4 * math.exp2(-update / 100), rel=1e-12)
    each = Optimizer(learning_rate={"kind": "exponential", "start": 0.4, "factor": 0.999})
    assert each.rate_at(update) == pytest.approx(0.4 * 0.999**update, rel=1e-12)
    wave = Optimizer(learning_rate={"kind": "cosine", "start": 0.4, "end": 0.1, "steps": 1000})
    share = min(update / 1000, 1)
    # The half-angle form of (1 + cos) / 2.
    assert wave.rate_at(update) == pytest.approx(
        0.1 + 0.3 * math.cos(math.pi * share / 2) ** 2, rel=1e-12
    )


@pytest.mark.parametrize(
    "rate",
    [
        0.4,
        [[0, 0.4], [5, 0.2]],
        {"kind": "step", "start": 0.4, "factor": 0.5, "every": 3},
        {"kind": "exponential", "start": 0.4, "factor": 0.9},
        {"kind": "cosine", "start": 0.4, "steps": 20},
    ],
)
def test_warmup_applies_to_every_schedule(rate: object) -> None:
    plain = Optimizer(learning_rate=rate)
    warm = Optimizer(learning_rate=rate, warmup=10)
    for update in range(30):
        share = min((update + 1) / 10, 1)
        assert warm.rate_at(update) == pytest.approx(plain.rate_at(update) * share, rel=1e-14)
    assert warm.rate_at(9) == plain.rate_at(9)
    assert Optimizer.model_validate(json.loads(warm.model_dump_json())) == warm


@pytest.mark.parametrize(
    ("rate", "where", "word"),
    [
        ("fast", "", "must be a number, a list"),
        (True, "", "must be a number, a list"),
        (-0.1, "", "at least 0"),
        (math.nan, "", "finite"),
        ([], "", "must be 0"),
        ([[5, 0.1]], "", "must be 0"),
        ([[0, 0.1], [0, 0.2]], "", "must increase"),
        ([[0, 0.1], [1.5, 0.2]], "", "integer"),
        ([[0, 0.1, 2]], "", "pairs"),
        ([0.1, 0.2], "", "pairs"),
        ({"start": 0.1}, "", "kind must be one of step, exponential, cosine, not None"),
        ({"kind": "linear"}, "", "kind must be one of step, exponential, cosine, not 'linear'"),
        (
            {"kind": "cosine", "start": 0.1, "steps": 9, "every": 2},
            "every",
            'unknown key for the kind "cosine" (known: kind, start, end, steps)',
        ),
        ({"kind": "cosine", "start": 0.1}, "steps", "required"),
        ({"kind": "cosine", "start": 0.1, "steps": 1.5}, "steps", "integer"),
        ({"kind": "exponential", "start": math.inf, "factor": 0.5}, "start", "finite"),
        ({"kind": "exponential", "start": 0.1, "factor": 1.5}, "factor", "less than or equal"),
        ({"kind": "step", "start": 0.1, "factor": 0.5, "every": 0}, "every", "greater than 0"),
    ],
)
def test_invalid_rate_is_rejected(rate: object, where: str, word: str) -> None:
    with pytest.raises(ValidationError) as caught:
        Optimizer.model_validate({"learning_rate": rate})
    (error,) = caught.value.errors()
    assert ".".join(map(str, error["loc"])) == f"learning_rate.{where}".rstrip(".")
    assert word in error["msg"]


def test_the_schedules_of_a_phase_count_from_its_first_update() -> None:
    optimizer = Optimizer(
        name="momentum",
        learning_rate=0.3,
        momentum=[[0, 0.5], [2, 0.6]],
        reset_every=3,
        phases=[
            {
                "first": 4,
                "learning_rate": {"kind": "step", "start": 0.2, "factor": 0.5, "every": 2},
            },
            {"first": 8, "learning_rate": 0.4, "warmup": 2, "momentum": 0.1},
        ],
    )
    assert Optimizer.model_validate(json.loads(optimizer.model_dump_json())) == optimizer
    assert [optimizer.hyperparameters_at(update) for update in range(10)] == [
        *((0.3, 0.5, 1), (0.3, 0.5, 2), (0.3, 0.6, 3), (0.3, 0.6, 1)),
        *((0.2, 0.9, 1), (0.2, 0.9, 2), (0.1, 0.9, 3), (0.1, 0.9, 1)),
        *((0.2, 0.1, 1), (0.4, 0.1, 2)),
    ]
    assert [optimizer.rate_at(update) for update in (0, 7, 9)] == [0.3, 0.1, 0.4]
