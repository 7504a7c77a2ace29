"""Estimators for ``pyspark.ml``. Needs the extra ``spark``; see `nodes.builtin.interop.spark`."""

from nodes.builtin.interop.spark import SparkClassifier, SparkModel, SparkRegressor

__all__ = ["SparkClassifier", "SparkModel", "SparkRegressor"]
