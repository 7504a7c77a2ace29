"""Benchmarks training between hosts on Ethernet, against PyTorch DDP and one host.

throughput         the speed and the traffic of BSP and ASP in their steady state
time_to_accuracy   the time until ASP has trained `mnist`, also on a slow link and with stalls
"""

from __future__ import annotations

from scripts.benchmarks.harness.suite import Suite, in_turn
from scripts.benchmarks.suites.ddp import rank_role
from scripts.benchmarks.suites.lan import throughput, time_to_accuracy

SUITE = Suite(
    "lan",
    "BSP and ASP between hosts on Ethernet, excluding startup, vs. PyTorch DDP and vs. one host",
    (
        "hosts are network namespaces of one core; ours has its defaults: two replicas and TLS",
        "DDP: Gloo without TLS, fused optimizer, bucket views, static graph; its fastest bucket size",
        "asp: the MLP with consistency=asp, timed from each worker's pushes to its later ones",
        *time_to_accuracy.NOTES,
    ),
    in_turn(throughput.run, time_to_accuracy.run),
)

ROLES = {"rank": rank_role}
