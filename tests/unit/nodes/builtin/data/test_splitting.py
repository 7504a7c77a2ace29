"""The streaming split into training, validation and test rows."""

import numpy as np
import pytest

from nodes.builtin.data import DataConfig
from nodes.builtin.data.preparation import splitting
from nodes.builtin.data.preparation.splitting import TEST, TRAIN, VALIDATION, Splitter


def splitter(counts: object, **keys: object) -> Splitter:
    config = DataConfig.model_validate({"source": "iris", **keys})
    return Splitter("rows", config, np.asarray(counts))


def test_class_proportions_are_preserved() -> None:
    labels = np.repeat(np.arange(3), [100, 50, 10])
    rows = splitter([100, 50, 10], validation=0.25)
    splits = rows.assign(labels)
    assert np.bincount(labels[splits == TEST]).tolist() == [20, 10, 2]
    assert np.bincount(labels[splits == VALIDATION]).tolist() == [20, 10, 2]
    assert rows.sizes == {"train": 96, "validation": 32, "test": 32}


@pytest.mark.parametrize("fraction", [0.2, 0.6, 0.95])
def test_every_class_keeps_a_training_row(fraction: float) -> None:
    labels = np.array([0, 1, 1, 2, 2, 2, 2, 2])
    splits = splitter([1, 2, 5], test=fraction).assign(labels)
    assert set(labels[splits == TRAIN]) == {0, 1, 2}


@pytest.mark.parametrize(("fraction", "count"), [(0.0, 0), (0.3, 30)])
def test_unstratified_split(fraction: float, count: int) -> None:
    assert (splitter([100], test=fraction).assign(100) == TEST).sum() == count


def test_the_split_depends_on_the_seed_but_not_on_the_batches(
    rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(splitting, "STRATUM_ROWS", 64)
    labels = rng.integers(0, 3, 1000)
    counts = np.bincount(labels)
    whole = splitter(counts, validation=0.1).assign(labels)
    rows = splitter(counts, validation=0.1)
    parts = [rows.assign(part) for part in np.split(labels, [0, 1, 7, 500])]
    np.testing.assert_array_equal(np.concatenate(parts), whole)
    assert np.bincount(whole).tolist() == list(rows.sizes.values())
    assert (splitter(counts, validation=0.1, split_seed=1).assign(labels) != whole).any()
    with pytest.raises(ValueError, match="more than the"):
        rows.assign(labels[:1])
