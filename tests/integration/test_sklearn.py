"""The estimators under scikit-learn's own checks and meta-estimators, and what a fit leaves."""

import pickle
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_array
from sklearn.base import clone
from sklearn.calibration import CalibratedClassifierCV
from sklearn.utils.estimator_checks import estimator_checks_generator

from paramserver.sklearn import Classifier, Regressor
from tests.harness.tables import build_model, csv_text


def checks_of_scikit_learn() -> Iterator[Any]:
    """Yield each estimator with each of its checks, as parameters of a test.

    The two estimators validate and fit in their common base class. A check is therefore `long` if it
    only repeats an earlier one for the regressor, or with other options.
    """
    seen = set()
    for kind in (Classifier, Regressor):
        for estimator, check in estimator_checks_generator(kind(epochs=10)):
            name = check.func.__name__
            marks = [pytest.mark.long] if name in seen else []
            seen.add(name)
            yield pytest.param(estimator, check, id=f"{kind.__name__}-{name}", marks=marks)


@pytest.mark.parametrize(("estimator", "check"), list(checks_of_scikit_learn()))
def test_checks_of_scikit_learn(
    estimator: Any, check: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCIPY_ARRAY_API", "1")  # or one check skips itself
    if check.func.__name__.startswith("check_sample_weight_equivalence"):
        # The defaults depend on the number of rows, and float32 cannot agree to seven digits.
        with pytest.raises(AssertionError, match="not equivalent"):
            check(estimator)
    elif check.func.__name__.endswith("output_format_decision_function"):
        assert not hasattr(estimator, "decision_function")  # so the check would skip itself
    else:
        check(estimator)


def table(rows: int = 240) -> tuple[dict[str, np.ndarray], np.ndarray]:
    """Return a number and a category, and a target that depends on both."""
    rng = np.random.default_rng(0)
    columns = {"x": rng.normal(size=rows), "city": rng.choice(["Oslo", "Lima", "Pune"], rows)}
    return columns, columns["x"] + 3.0 * (columns["city"] == "Oslo")


@pytest.mark.parametrize("library", ["pandas", "polars"])
def test_data_frames_with_categories(library: str) -> None:
    frame = pytest.importorskip(library).DataFrame
    columns, y = table()
    x = frame(columns)
    labels = np.where(y > 1, "high", "low")
    assert Regressor(epochs=10, random_state=0).fit(x, y).score(x, y) > 0.9
    calibrated = CalibratedClassifierCV(Classifier(epochs=10, random_state=0), cv=2).fit(x, labels)
    assert calibrated.score(x, labels) > 0.9


@pytest.mark.parametrize("frame", [np.asarray, pd.DataFrame, csr_array])
def test_sample_weights_decide_between_contradicting_rows(frame: Any) -> None:
    x = frame(np.tile(np.eye(2), (40, 1)))
    y = np.repeat([0, 1], 40)
    weights = np.repeat([1, 9], 40)
    keys = {"epochs": 30, "learning_rate": 0.05, "random_state": 0}
    assert Regressor((), **keys).fit(x, y, weights).predict(x) == pytest.approx(0.9, abs=0.07)
    shares = Classifier((), **keys).fit(x, y, weights).predict_proba(x)
    assert shares[:, 1] == pytest.approx(0.9, abs=0.07)


SEARCH = """
import numpy as np
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from paramserver.sklearn import Regressor

x = np.random.default_rng(0).normal(size=(200, 2))
pipeline = make_pipeline(StandardScaler(), Regressor(learning_rate=0.01, random_state=0))
grid = {"regressor__hidden_layer_sizes": [(), (32,)], "regressor__epochs": np.array([15])}
search = GridSearchCV(pipeline, grid, cv=2, n_jobs=2, error_score="raise").fit(x, np.abs(x[:, 0]))
print(search.best_params_["regressor__hidden_layer_sizes"], search.best_score_ > 0.8)
"""


def test_parallel_search_over_a_pipeline() -> None:
    """The search runs in a child, because joblib's helpers live as long as their parent."""
    done = subprocess.run(
        [sys.executable, "-c", SEARCH], capture_output=True, text=True, timeout=100, check=False
    )
    assert (done.stdout, done.stderr) == ("(32,) True\n", "")


@pytest.mark.parametrize("sparse", [False, True])
def test_a_fit_leaves_nothing_behind(
    sparse: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for name in ("HOME", "XDG_CACHE_HOME", "XDG_RUNTIME_DIR", "PARAMSERVER_CACHE_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    columns, y = table()
    x = pd.DataFrame(columns)
    fitted = Regressor(epochs=2, settings={"data.sparse": sparse}, random_state=1).fit(x, y)
    with pytest.raises(ValueError, match="epochs"):
        Regressor(epochs=-1).fit(x, y)
    assert (list(tmp_path.iterdir()), *capfd.readouterr()) == ([], "", "")
    assert bool(fitted.model_.rows) == sparse
    for copy in (pickle.loads(pickle.dumps(fitted)), clone(fitted).fit(x, y)):
        np.testing.assert_array_equal(copy.predict(x), fitted.predict(x))


@pytest.mark.parametrize(
    ("settings", "message"),
    [({"cluster.peers": 2}, "one local peer"), ({"train.epochs": 2}, "train.epochs")],
)
def test_settings_are_never_ignored(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Regressor(epochs=1, settings=settings).fit(np.eye(4), np.arange(4))


@pytest.mark.parametrize("frame", [np.asarray, pd.DataFrame])
def test_settings_name_the_classes_by_their_labels(frame: Any) -> None:
    x = frame(np.tile(np.eye(2), (40, 1)))
    y = np.repeat([1, 2], 40)
    settings = {"train.class_weights": {"1": 9.0}}
    fitted = Classifier((), epochs=30, learning_rate=0.05, settings=settings, random_state=0)
    assert fitted.fit(x, y).predict_proba(x)[:, 0] == pytest.approx(0.9, abs=0.07)


@pytest.mark.parametrize("labels", [["a", "a "], ["", "NA"], ["1.50", "NA"], ["TRUE", "true"]])
def test_labels_that_a_file_would_merge_stay_apart(labels: list[str]) -> None:
    x = pd.DataFrame(np.tile(np.eye(2), (20, 1)))
    y = labels * 20
    assert Classifier((), epochs=20, learning_rate=0.1, random_state=0).fit(x, y).score(x, y) == 1


def test_a_matrix_of_other_numbers_than_0_and_1_is_refused() -> None:
    with pytest.raises(ValueError, match="only 0 and 1"):
        Classifier().fit(pd.DataFrame(np.eye(2)), [[1, -1], [-1, 1]])


def test_fine_tuning_is_refused(tmp_path: Path) -> None:
    base = build_model(tmp_path, csv_text({"x": np.arange(20), "y": [0, 1] * 10}))
    estimator = Classifier(settings={"model.weights": str(base.path)})
    with pytest.raises(ValueError, match="trains from scratch"):
        estimator.fit(pd.DataFrame({"x": np.arange(20)}), [0, 1] * 10)


def test_a_column_that_is_left_out_is_a_warning(rng: np.random.Generator) -> None:
    x = pd.DataFrame({"index": rng.integers(50, 9000, 100), "noise": rng.normal(size=100)})
    with pytest.warns(UserWarning, match="left out: column 'index'") as caught:
        Regressor(epochs=1).fit(x, x["index"] / 1000)
    assert [warning.filename for warning in caught] == [__file__]


def test_ids_get_rows_that_the_learning_rate_does_not_reach(rng: np.random.Generator) -> None:
    x = pd.DataFrame(
        {"visitorid": np.arange(12_000) % 1500, "ad_idx": rng.integers(50, size=12_000)}
    )
    with (
        pytest.warns(UserWarning, match="model.layers.0.optimizer.learning_rate"),
        pytest.warns(UserWarning, match="is read as ids, not as numbers, because of its name"),
    ):
        fitted = Classifier(epochs=1, learning_rate=1e-9).fit(x, rng.integers(2, size=12_000))
    assert len(fitted.model_.rows["linear"]) == 1550


def test_multiple_labels_may_be_a_sparse_matrix(rng: np.random.Generator) -> None:
    x = rng.normal(size=(60, 4))
    fitted = Classifier(epochs=1).fit(x, csr_array(x[:, :3] > 0, dtype=int))
    assert fitted.predict(x).shape == (60, 3)
