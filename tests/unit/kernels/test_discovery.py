"""pyopencl is imported lazily, and a host without it has no devices."""

import subprocess
import sys


def test_pyopencl_is_imported_lazily() -> None:
    code = (
        "import sys; import paramserver_kernels.device.discovery\n"
        "import paramserver_kernels.factory; paramserver_kernels.factory.open_engine('numpy')\n"
        "sys.exit('pyopencl' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], timeout=60, check=False).returncode == 0


def test_a_host_without_pyopencl_has_no_devices() -> None:
    code = (
        "import sys; sys.modules['pyopencl'] = None\n"
        "from paramserver_kernels.device.discovery import devices\n"
        "from paramserver_kernels.factory import open_engine\n"
        "from paramserver_kernels.measure import measure\n"
        "from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec\n"
        "OptimizerRunner(open_engine('numpy'), OptimizerSpec('adam'))\n"
        "sys.exit(bool(devices()))"
    )
    assert subprocess.run([sys.executable, "-c", code], timeout=60, check=False).returncode == 0
