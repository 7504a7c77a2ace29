"""Estimators that train neural networks on a Spark DataFrame, as stages of ``pyspark.ml``.

This module needs the optional dependencies in ``paramserver[spark]``.
"""

from nodes.builtin.interop.spark import SparkClassifier, SparkModel, SparkRegressor

__all__ = ["SparkClassifier", "SparkModel", "SparkRegressor"]
