"""Runs peers as ordinary Spark tasks."""

from paramserver.peer.launch.engines.spark.launcher import SparkLauncher

__all__ = ["SparkLauncher"]
