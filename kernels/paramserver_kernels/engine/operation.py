"""The description of one kernel for every engine: its source, arguments and numpy reference.

The functions of `paramserver_kernels.ops` check shapes and ask an engine to run operations; OpenCL engines
launch the kernel, the numpy engine calls the reference. So an operation is one kernel, one
reference and one function, whatever the number of engines.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

Scalar = type[np.int32] | type[np.uint32] | type[np.uint64] | type[np.float32]


@dataclass(frozen=True)
class Operation:
    """One kernel of a program, with its reference.

    The kernel's arguments are a buffer and an offset (`ulong`, in elements) for each array, then the
    numbers, then `ulong items` and `int share`. Each work-item computes `share` items, the last one
    fewer, and a work-item without items does nothing. An item's result must not depend on the share.
    """

    name: str
    """The kernel's name, which is unique."""
    source: str
    """Its file in `paramserver_kernels/cl`, built after common.cl when it is first needed."""
    arrays: int
    """The number of its arrays, float32 or int32."""
    numbers: tuple[Scalar, ...]
    """The types of its numbers."""
    reference: Callable[..., None]
    """Computes the same on numpy arrays; called with the arrays and the numbers. It keeps the arrays'
    own precision, so that float64 passes finite-difference checks that float32 could not."""
