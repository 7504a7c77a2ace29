"""Estimators that train neural networks on a Spark DataFrame, as stages of ``pyspark.ml``.

This module needs the optional dependencies in ``paramserver[spark]``.
"""

from paramserver.base import check_nodes_package

check_nodes_package()

from nodes.builtin.interop.spark import SparkClassifier, SparkModel, SparkRegressor  # noqa: E402

__all__ = ["SparkClassifier", "SparkModel", "SparkRegressor"]
