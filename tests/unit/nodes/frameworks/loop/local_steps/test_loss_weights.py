"""A worker's share counts by its part of the step's weight, although it knows only its own."""

import numpy as np
import pytest

from nodes.frameworks.loop.local_steps.loss_weights import LossWeights, Weighed

KEY = "train.py:9", 1
STEPS = 3000
SHARE = 4


def parts(weights: np.ndarray) -> np.ndarray:
    """Return what each share counts in its step, given its weight; both are [steps, workers]."""
    workers = [LossWeights() for _ in weights[0]]
    found = []
    for step in weights:
        shares = [Weighed(float(weight), SHARE) for weight in step]
        found.append([])
        for worker, own in zip(workers, shares, strict=True):
            factor = worker.factor(KEY, own, SHARE * len(workers))
            found[-1].append(factor / len(workers) if own.weight else 0.0)
            worker.record(KEY, own)
        notes = [worker.unsent for worker in workers]
        for index, worker in enumerate(workers):
            worker.receive(notes[index], notes[:index] + notes[index + 1 :])
            worker.unsent = {}
    return np.array(found)


@pytest.mark.parametrize("workers", [2, 10])
def test_a_rare_class_keeps_its_part_of_the_gradient(
    workers: int, rng: np.random.Generator
) -> None:
    rare = 19.0 * rng.binomial(SHARE, 0.05, (STEPS, workers))
    weights = rare + SHARE - rare / 19
    exact = (rare.sum(1) / weights.sum(1)).mean()
    found = parts(weights)
    # The estimate varies less than the real sum does, which moves a small batch toward a large one.
    assert exact < (found * rare / weights).sum() / found.sum() < 1.2 * exact
    assert (rare / weights).mean() < 0.7 * exact  # as if each share counted alike


def test_equal_weights_change_no_bit() -> None:
    assert (parts(np.full((10, 3), float(SHARE))) == 1 / 3).all()


def test_batches_of_one_length_keep_their_scale(rng: np.random.Generator) -> None:
    weights = np.repeat(rng.integers(10, 2000, (50, 1)), 4, axis=1)
    assert parts(weights)[2:] == pytest.approx(0.25)


def test_a_constant_total_is_found(rng: np.random.Generator) -> None:
    weights = np.eye(4)[[0, 1, 2, 3, *rng.integers(4, size=50)]]  # one label in each batch
    assert parts(weights)[4:] == pytest.approx(weights[4:])
