"""Runs peers as ordinary Spark tasks."""

from paramserver.launch.engines.spark.launcher import SparkLauncher

__all__ = ["SparkLauncher"]
