"""Benchmarks training on Ray, Spark and Slurm, and over SSH. Each module contributes some rows."""

from __future__ import annotations

from scripts.benchmarks.harness.reporter import Reporter as Reporter
from scripts.benchmarks.harness.suite import Settings as Settings
from scripts.benchmarks.harness.suite import Suite, in_turn
from scripts.benchmarks.suites.managers import node_loss, ssh, throughput

SUITE = Suite(
    "managers",
    "training on Ray, Spark, Slurm and SSH vs. local peers; losing a node vs. Ray Train",
    ("every cluster manager is started on this machine, without a network",),
    in_turn(throughput.run, node_loss.run, ssh.run),
)
