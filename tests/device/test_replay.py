"""A backup with another kind of device computes the primary's bits from compressed deltas."""

from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.optimizer import OptimizerRunner
from tests.unit.paramserver.shard.replication.test_replay import Chain, form_of


def test_a_device_replays_the_deltas_that_numpy_has_applied(opencl: OpenCLEngine) -> None:
    """`test_codecs.py` shows that decoding on the device is also bit-identical."""
    chain = Chain("int2")
    chain.runners = {spec: OptimizerRunner(opencl, spec) for spec in chain.runners}
    for count in (3, 1, 2):
        chain.push_deltas(count)
        assert form_of(chain.send().update) == "pushes"
