"""The scikit-learn estimators. Users import them from `paramserver.sklearn`."""

# ruff: noqa: N803, N806 (scikit-learn calls the features `X`)

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Self

import numpy as np
import numpy.typing as npt
from scipy.sparse import csr_array
from scipy.special import expit, softmax
from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
from sklearn.utils import check_array, check_consistent_length, check_random_state
from sklearn.utils.multiclass import check_classification_targets, is_multilabel
from sklearn.utils.validation import check_is_fitted, column_or_1d, validate_data

from nodes.builtin.api.in_process import train_in_process
from nodes.builtin.data.label_encoding import label_key
from nodes.builtin.data.readers.in_memory import is_sparse_matrix
from paramserver.base import Doubles
from paramserver.errors import UserError

_ARRAYS = {"accept_sparse": "csr", "dtype": (np.float64, np.float32)}


class Estimator(BaseEstimator):
    """The base class of the scikit-learn estimators `Classifier` and `Regressor`.

    A parameter that is None is chosen from the data.

    ``X`` is an array, a SciPy sparse matrix, or a pandas or Polars data frame. A data frame may have
    categories, text, dates and missing values, which are preprocessed as in `paramserver.train`.

    ``fit`` trains on one peer in the calling process, prints nothing and leaves no files behind. It
    raises `ValueError` for invalid data or parameters, and otherwise the errors of `paramserver.train`.
    Each notice about the data or the parameters, such as a column that is left out, is a `UserWarning`.

    Args:
        hidden_layer_sizes: The number of units in each hidden layer; ``()`` gives a linear model.
        epochs: The value of ``train.epochs``.
        batch_size: The value of ``train.batch_size``.
        learning_rate: The value of ``train.learning_rate``, which applies only to dense weights.
        device: The value of ``device.select``. NumPy has no kernels to compile; use "auto" for OpenCL.
        settings: Any other recipe keys, such as ``{"train.l1": 0.0}``.
        random_state: The run's seed, or a `numpy.random.RandomState` from which it is drawn.

    Attributes:
        model_: The `paramserver.TrainedModel`. A classifier's classes are in the order of ``classes_``.
        n_features_in_: The number of columns of ``X``.
        feature_names_in_: Their names, if ``X`` was a data frame.
    """

    def __init__(
        self,
        hidden_layer_sizes: Sequence[int] | None = None,
        *,
        epochs: int | None = None,
        batch_size: int | None = None,
        learning_rate: float | None = None,
        device: str = "numpy",
        settings: Mapping[str, Any] | None = None,
        random_state: int | np.random.RandomState | None = None,
    ) -> None:
        self.hidden_layer_sizes = hidden_layer_sizes
        self.epochs = epochs
        self.batch_size = batch_size
        self.learning_rate = learning_rate
        self.device = device
        self.settings = settings
        self.random_state = random_state

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        return tags

    def __sklearn_is_fitted__(self) -> bool:
        return hasattr(self, "model_")

    def _validate(self, X: Any, y: Any) -> tuple[Any, npt.NDArray[Any]]:
        """Record the columns of the training data, and return it as `paramserver.train` takes it."""
        self.__dict__.pop("model_", None)  # a failed fit must not leave the model of other columns
        validate_data(self, X, y, skip_check_array=True)
        if hasattr(X, "columns"):
            self._input = "frame"
        elif is_sparse_matrix(X):
            self._input = "sparse"
        else:
            self._input = "array"
        if self._input != "frame":
            X = check_array(X, input_name="X", estimator=self, **_ARRAYS)
        if is_sparse_matrix(y):  # as `MultiLabelBinarizer` can return it
            y = y.toarray()
        y = check_array(
            y, input_name="y", estimator=self, ensure_2d=False, dtype=None, ensure_min_samples=2
        )
        check_consistent_length(X, y)
        return X, y

    def _fit(self, X: Any, y: npt.NDArray[Any], sample_weight: Any, keys: dict[str, Any]) -> Self:
        if sample_weight is not None:
            keys["data.sample_weight"] = np.atleast_1d(np.asarray(sample_weight))
        seed = self.random_state
        if not isinstance(seed, int | np.integer):
            seed = check_random_state(seed).randint(np.iinfo(np.int32).max)
        given: dict[str, Any] = {
            "train.epochs": self.epochs,
            "train.batch_size": self.batch_size,
            "train.learning_rate": self.learning_rate,
        }
        if self.hidden_layer_sizes is not None:
            sizes = np.atleast_1d(self.hidden_layer_sizes).tolist()
            given["model.layers"] = [*({"units": units} for units in sizes), {}]
        given = {key: value for key, value in given.items() if value is not None}
        given |= {"device.select": self.device, "seed": int(seed), **keys}
        settings = self.settings or {}
        if twice := sorted(given.keys() & settings.keys()):
            raise ValueError(f"settings: {twice[0]} is set by the estimator or its parameters")
        with _as_value_error():
            self.model_ = train_in_process((X, y), **{"data.test": 0.0, **settings, **given})
        return self

    def _outputs(self, X: Any) -> Doubles:
        """Return the logits or the predicted targets, [rows, outputs]."""
        check_is_fitted(self)
        is_frame = self._input == "frame"
        X = validate_data(self, X, reset=False, skip_check_array=is_frame, **_ARRAYS)
        if self._input == "sparse":
            X = csr_array(X)
        elif is_sparse_matrix(X):
            X = X.toarray()
        with _as_value_error():
            return self.model_.compute_outputs(X)


class Classifier(ClassifierMixin, Estimator):
    """A neural network classifier. `Estimator` describes its parameters.

    Attributes:
        classes_: The distinct labels, in the order of `predict_proba`'s columns.

    Example:
        ```python
        cross_val_score(Classifier(random_state=0), frame.drop(columns="state"), frame["state"])
        ```
    """

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.classifier_tags.multi_label = True
        return tags

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Train on the rows ``X`` and their labels ``y``: [rows], or a 0/1 matrix [rows, classes]."""
        X, y = self._validate(X, y)
        self._indicator_type = y.dtype if is_multilabel(y) else None
        if self._indicator_type is not None:
            if not np.isin(y, (0, 1)).all():
                raise ValueError("y has several columns, so it must have only 0 and 1")
            self.classes_ = np.arange(y.shape[1])
            return self._fit(X, y.astype(np.float64), sample_weight, {"data.task": "multilabel"})
        y = column_or_1d(y, warn=True)
        check_classification_targets(y)
        self.classes_, indices = np.unique(y, return_inverse=True)
        weighted = np.asarray(sample_weight) != 0
        counted = indices[weighted] if weighted.shape == indices.shape else indices
        if len(np.unique(counted)) == 1:
            raise ValueError("y has only one class, and a classifier needs two or more")
        # The setting `train.class_weights` refers to the classes by name.
        names = [str(label_key(str(label))) for label in self.classes_]
        if len(set(names) - {""}) < len(names):  # such as "a" and "a ", which training would merge
            names = [f"class {index}" for index in range(len(names))]
        keys = {"data.task": "classification", "data.class_names": names}
        return self._fit(X, np.array(names)[indices], sample_weight, keys)

    def predict_proba(self, X: Any) -> Doubles:
        """Return the probability of each class, [rows, classes]."""
        logits = self._outputs(X)
        return np.asarray(
            softmax(logits, axis=1) if self._indicator_type is None else expit(logits)
        )

    def predict(self, X: Any) -> npt.NDArray[Any]:
        """Return the most probable class of each row, or a 0/1 matrix if ``y`` was one."""
        logits = self._outputs(X)
        if self._indicator_type is not None:
            return (logits > 0).astype(self._indicator_type)
        return np.asarray(self.classes_[logits.argmax(axis=1)])


class Regressor(RegressorMixin, Estimator):
    """A neural network for one or several numeric targets. `Estimator` describes its parameters."""

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.target_tags.multi_output = True
        return tags

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Train on the rows ``X`` and their targets ``y``, [rows] or [rows, targets]."""
        X, y = self._validate(X, y)
        return self._fit(X, y.astype(np.float64), sample_weight, {"data.task": "regression"})

    def predict(self, X: Any) -> Doubles:
        """Return the predictions: [rows] for one target, and otherwise [rows, targets]."""
        outputs = self._outputs(X)
        return outputs[:, 0] if outputs.shape[1] == 1 else outputs


@contextlib.contextmanager
def _as_value_error() -> Iterator[None]:
    """Raise `UserError` as `ValueError`, which scikit-learn's users expect for invalid input."""
    try:
        yield
    except UserError as error:
        raise ValueError(str(error)) from error
