"""`Operation`: an OpenCL kernel paired with its NumPy reference.

The functions in `paramserver_kernels.ops` validate shapes and pass an operation to `Engine.run`.
The OpenCL engine launches the kernel and the NumPy engine calls the reference, so adding an
operation requires no change to the engines.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Self

import numpy as np

Scalar = type[np.int32] | type[np.uint32] | type[np.uint64] | type[np.float32]


class WorkGroup(NamedTuple):
    """The division of a one-dimensional launch into work-groups.

    Attributes:
        size: The number of work-items in a work-group.
        items: The number of items, such as elements or rows, that one work-group processes.
    """

    size: int
    items: int

    def launch_sizes(self, items: int) -> tuple[tuple[int], tuple[int]]:
        """Return the global and the local work size of a launch over `items` items.

        The global size is padded to whole work-groups, so the kernel must ignore the surplus items.
        OpenCL 1.2 requires the local size to divide the global size. Without padding, a driver could
        only choose work-groups of 3 for 818,241 = 3 * 311 * 877 items, and most GPU lanes would idle.
        """
        return (-(-items // self.items) * self.size,), (self.size,)


ITEM_PER_THREAD = WorkGroup(128, 128)
"""A GPU's default: one item for each work-item, in work-groups that fill whole warps and wavefronts."""
TEAM_PER_ROW = WorkGroup(64, 1)
"""For reductions over contiguous elements: a work-group shares one row or plane (see cl/team.cl)."""
TEAM_PER_COLUMN = WorkGroup(256, 16)
"""For reductions down columns: a work-group takes 16 adjacent columns, with 16 work-items for each."""


@dataclass(frozen=True)
class Operation:
    """An OpenCL kernel and its NumPy reference.

    The kernel takes a `VIEW` pointer (see device/device.py) for each array, then the scalars, then
    `ulong items` and `int per_thread`. Each work-item processes up to `per_thread` items, and does
    nothing if none are left. Results must not depend on `per_thread`.

    Attributes:
        name: The unique name of the kernel function.
        source: Its file in `paramserver_kernels/cl`, compiled after common.cl and team.cl on
            first use.
        scalars: Types of the scalar arguments.
        reference: The NumPy implementation, called with the arrays and then the scalars. It computes
            in the arrays' dtype, so gradients can be checked by finite differences in float64.
        group: The kernel's work-groups on a GPU, where `per_thread` is 1. On a CPU, a work-group has
            one work-item. The source is compiled once for each group of its operations, with the
            macros GROUP_SIZE and GROUP_ITEMS, which are 1 on a CPU. The macro GPU tells the two apart.
    """

    name: str
    source: str
    scalars: tuple[Scalar, ...]
    reference: Callable[..., None]
    group: WorkGroup = ITEM_PER_THREAD

    @classmethod
    def of(
        cls,
        reference: Callable[..., None],
        source: str,
        *scalars: Scalar,
        group: WorkGroup = ITEM_PER_THREAD,
    ) -> Self:
        """Create an operation from its NumPy reference function.

        A function named ``NAME_reference`` is paired with the kernel ``NAME`` in the file `source`. The
        function's last parameters are the scalars, whose types are `scalars`, and all parameters before
        them are arrays.
        """
        name = reference.__name__.removesuffix("_reference")
        return cls(name, source, scalars, reference, group)
