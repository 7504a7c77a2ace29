"""Runs peers as ordinary Spark tasks."""

from paramserver.peer.launch.managers.spark.launcher import SparkLauncher

__all__ = ["SparkLauncher"]
