"""Runs each peer as the child process of an ordinary Spark task.

Start reading at `launcher`, which submits one job per peer. `session` finds or creates the Spark
application, and `slots` computes how many peers fit. `task` runs on the executors, and reports to the
launcher through `reports`. The estimators for ``pyspark.ml`` are in `nodes.builtin.interop.spark`.
"""

from paramserver.launch.managers.spark.launcher import SparkLauncher

__all__ = ["SparkLauncher"]
