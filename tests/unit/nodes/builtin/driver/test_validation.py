"""The validation split, and its evaluation by a worker."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.arrays.assemble import from_arrays
from nodes.builtin.inference.metric_state import deserialize_state
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.models import Model, ModelConfig
from nodes.errors import DataError
from paramserver_kernels.factory import open_engine


def rows_of(*parts: np.ndarray) -> list[tuple[float, ...]]:
    return sorted(map(tuple, np.concatenate(parts).tolist()))


def test_validation_split_is_stratified() -> None:
    plain = load_dataset(DataConfig(source="digits"))
    data = load_dataset(DataConfig(source="digits", validation=0.25))
    assert (
        len(data.train.features()),
        len(data.validation.features()),
        len(data.test.features()),
    ) == (1079, 359, 359)
    assert repr(data).startswith(
        "<dataset digits: 1,079 training, 359 validation and 359 test rows"
    )
    assert rows_of(data.train.features(), data.validation.features()) == rows_of(
        plain.train.features()
    )
    np.testing.assert_array_equal(data.test.features(), plain.test.features())
    shares = np.bincount(data.validation.labels()) / np.bincount(plain.train.labels())
    np.testing.assert_allclose(shares, 0.25, atol=0.005)
    assert len(plain.validation.features()) == 0


def test_the_split_is_fixed_and_the_fingerprint_covers_it() -> None:
    first = load_dataset(DataConfig(source="digits", validation=0.25))
    again = load_dataset(DataConfig(source="digits", validation=0.25))
    np.testing.assert_array_equal(first.validation.features(), again.validation.features())
    fingerprints = {
        load_dataset(DataConfig(source="digits", validation=share)).fingerprint()
        for share in (0.0, 0.25, 0.3)
    }
    assert first.fingerprint() in fingerprints
    assert len(fingerprints) == 3


def test_validation_rows_are_excluded_from_normalization(tmp_path: Path) -> None:
    path = tmp_path / "mine.csv"
    path.write_text("".join(f"{row**2},{row % 2}\n" for row in range(40)))
    data = load_dataset(DataConfig(path=path, validation=0.5))
    assert len(data.validation.features()) == 16
    assert data.train.features().mean() == pytest.approx(0, abs=1e-6)
    assert abs(data.validation.features().mean()) > 1e-3


def npz(path: Path, x: np.ndarray, y: np.ndarray) -> None:
    np.savez(path, x=x, y=y)


def csv(path: Path, x: np.ndarray, y: np.ndarray) -> None:
    path.write_text("".join(f"{a},{b},{label}\n" for (a, b), label in zip(x, y, strict=True)))


@pytest.mark.parametrize("write", [npz, csv])
def test_validation_rows_from_a_separate_file(tmp_path: Path, write: object) -> None:
    assert callable(write)
    paths = [tmp_path / f"{name}.{write.__name__}" for name in ("train", "validation")]
    x = np.arange(40.0).reshape(20, 2)
    y = np.arange(20) % 3
    write(paths[0], x, y)
    write(paths[1], x[:3], y[:3])
    config = DataConfig(path=paths[0], validation_path=paths[1], test=0.0)
    data = load_dataset(config)
    assert (len(data.train.features()), len(data.validation.features())) == (20, 3)
    np.testing.assert_array_equal(data.validation.features(), data.train.features()[:3])
    np.testing.assert_array_equal(data.validation.labels(), [0, 1, 2])
    write(paths[1], x[:3], y[:3] + 2)
    with pytest.raises(
        DataError, match=r"validation\.\w+: .*(line 2|row 1): .*label '?3'?(, which)? is"
    ):
        load_dataset(config)


def test_empty_validation_split_is_rejected() -> None:
    with pytest.raises(DataError, match=r"data\.validation .* empty"):
        load_dataset(DataConfig(source="iris", validation=0.001))


def compute_on(data: Dataset, engine: str = "numpy") -> ModelCompute:
    config = ModelConfig.model_validate({"layers": [{"units": 8}, {}]})
    model = Model.for_dataset(config, data)
    return ModelCompute(open_engine(engine), model, data, seed=0, max_batch=4)


def test_a_worker_evaluates_the_split_it_is_asked_for() -> None:
    data = load_dataset(DataConfig(source="iris", validation=0.2))
    compute = compute_on(data)
    weights = compute.initial_weights(1)
    whole = compute.evaluate(weights, 0, 24, "validation")
    microbatches = [compute.evaluate(None, *span, "validation") for span in ((0, 7), (7, 24))]
    assert whole.sums["loss"] == pytest.approx(
        sum(microbatch.sums["loss"] for microbatch in microbatches), rel=1e-6
    )
    assert whole.sums["accuracy"] == sum(microbatch.sums["accuracy"] for microbatch in microbatches)
    assert compute.evaluate(None, 0, 24).sums["loss"] != pytest.approx(whole.sums["loss"])
    swapped = from_arrays(
        data.name,
        data.schema,
        train=(data.train.features(), data.train.labels()),
        validation=(data.test.features(), data.test.labels()),
        test=(data.validation.features(), data.validation.labels()),
    )
    tested = compute_on(swapped).evaluate(weights, 0, 24)
    assert deserialize_state(tested.measured, data.schema).rows == 24, (
        "only test examples are measured"
    )
    assert replace(tested, measured=b"") == whole
