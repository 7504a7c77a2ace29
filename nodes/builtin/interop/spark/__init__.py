"""Estimators and a model for ``pyspark.ml``. Users import them from `paramserver.spark`.

Start reading at `estimators`, which trains on a DataFrame. `model` predicts on the executors, and saves
and loads a trained model. The code that runs peers as Spark tasks is not here, but in
`paramserver.launch.managers.spark`.
"""

from paramserver.base import import_optional

import_optional("pyspark.ml", "paramserver.spark", "spark")

from nodes.builtin.interop.spark.estimators import SparkClassifier, SparkRegressor  # noqa: E402
from nodes.builtin.interop.spark.model import SparkModel  # noqa: E402

__all__ = ["SparkClassifier", "SparkModel", "SparkRegressor"]
