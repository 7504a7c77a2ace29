"""Makes each peer of a local run behave as if it had a host of its own.

Python imports this module at startup if its directory is in PYTHONPATH. Peer ``peer-N`` then listens on
127.0.0.(N + 2), and has neither Unix sockets nor shared memory. So backups replay the BSP steps, and
workers overlap their transfers with the computation, even for a small model. If the environment has the
variables of a `tests.harness.process.Hold`, the workers are also throttled.
"""

import importlib
import os
import sys

if "HOLD_FILE" in os.environ:
    importlib.import_module("tests.harness.throttled.sitecustomize")
if "cluster.host=127.0.0.1" in sys.argv:
    from unittest import mock

    mock.patch("paramserver.rpc.tcp.same_host.abstract_address", return_value=None).start()
    mock.patch("nodes.builtin.learning.learner.SEGMENT_SIZE", new=256).start()
    number = int(sys.argv[sys.argv.index("--name") + 1].rpartition("-")[2])
    sys.argv[sys.argv.index("cluster.host=127.0.0.1")] = f"cluster.host=127.0.0.{number + 2}"
