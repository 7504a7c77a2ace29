"""The checks of `paramserver doctor --report` cover every operation, and notice its errors."""

import importlib
import math
import pkgutil
from typing import Any

import numpy as np

from paramserver_kernels import ops, verify
from paramserver_kernels.device.discovery import numpy_device
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.reference.engine import NumpyEngine


def test_every_operation_has_a_check() -> None:
    seen = set()

    class Spy(NumpyEngine):
        def _run(self, operation: Operation, *arguments: Any) -> None:
            seen.add(operation.name)
            super()._run(operation, *arguments)

    for name in verify.CHECKS:
        assert verify.check(Spy(numpy_device()), name) <= verify.TOLERANCE, name
    modules = [f"{ops.__name__}.{one.name}" for one in pkgutil.iter_modules(ops.__path__)]
    values = [one for name in modules for one in vars(importlib.import_module(name)).values()]
    assert {one.name for one in values if isinstance(one, Operation)} <= seen


def test_nan_is_an_error_unless_the_reference_has_it() -> None:
    numbers = np.array([1.0, 2.0])
    with_nan = np.array([1.0, np.nan])
    assert verify.relative_error(with_nan, numbers) == math.inf
    assert verify.relative_error(with_nan, with_nan) == 0
    assert verify.relative_error(with_nan[1:], with_nan[1:], order=math.inf) == 0
