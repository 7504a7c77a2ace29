"""The workload on which the client is compared with ps-lite."""

from __future__ import annotations

import math

import numpy as np

from scripts.benchmarks.suites.ps_lite import workload


def test_resnet50_has_the_parameters_of_torchvision() -> None:
    shapes = workload.resnet50_shapes()
    assert (len(shapes), sum(map(math.prod, shapes))) == (161, 25_557_032)


def test_the_ids_of_a_batch_are_distinct_and_ascending() -> None:
    assert (np.diff(workload.id_batches(4096)) > 0).all()
