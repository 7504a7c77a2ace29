"""Estimators for ``pyspark.ml``. Needs the extra ``spark``; see `nodes.spark`."""

from nodes.spark import SparkClassifier, SparkModel, SparkRegressor

__all__ = ["SparkClassifier", "SparkModel", "SparkRegressor"]
