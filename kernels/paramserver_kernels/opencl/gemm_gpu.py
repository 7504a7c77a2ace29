"""GEMM for GPUs: the choice of a tile size and of split-K, and the launch of cl/gemm_local.cl.

A GPU needs many work-groups. A small output therefore gets smaller tiles, and if those are still too
few, the inner dimension K is split among work-groups too (split-K, as in NVIDIA's CUTLASS).

Neither choice may change the result, because both depend on M, and a row's result must not depend on
the size of its batch. So every launch sums in the same order, which follows from K alone: K is cut into
slices, each slice is summed from first to last, and the slices' sums are added from first to last.

For example, K = 784 has slices of 256, 256, 256 and 16 steps. An output [8, 512] has only 32 small
tiles, so each tile gets four work-groups, and a second kernel adds their sums. For [4096, 512], one
work-group per large tile computes the same four sums, one after the other, and adds them itself.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from pyopencl import cltypes

from paramserver_kernels.device.device import DeviceContext, define, source
from paramserver_kernels.device.kernel import Kernel, build_kernels
from paramserver_kernels.engine.arrays import GemmLayout
from paramserver_kernels.engine.operation import ITEM_PER_THREAD
from paramserver_kernels.opencl.convolution_layout import ScratchBuffer

GROUP_SIDE = 16
"""A work-group has this many rows and columns of work-items, and loads this many steps of K at once."""
TILES = (64, 32, 16)
"""The sides of a work-group's tile. A larger tile reads less memory per multiply-add."""
ENOUGH_GROUPS = 128
"""The number of work-groups that a launch should have: about the compute units of a large GPU."""
MIN_SLICE = 256
"""The shortest slice into which split-K divides the inner dimension. It affects the rounding."""
MAX_SLICES = 64
"""The most slices into which split-K divides the inner dimension. It affects the rounding."""

_GROUP = (GROUP_SIDE * GROUP_SIDE, 1)


class GemmGrid(NamedTuple):
    """The division of a GEMM among work-groups.

    Attributes:
        tile: The rows and columns of a work-group's tile.
        tiles: The number of tiles.
        splits: The number of work-groups per tile: one for each slice of K, or 1.
    """

    tile: int
    tiles: int
    splits: int


def slice_size(k: int) -> int:
    """Return the length of the parts into which split-K divides a GEMM's inner dimension `k`.

    It is a multiple of `GROUP_SIDE`. The last part may be shorter.
    """
    return max(MIN_SLICE, -(-k // (MAX_SLICES * GROUP_SIDE)) * GROUP_SIDE)


def choose_grid(m: int, n: int, k: int) -> GemmGrid:
    """Choose how an M x N x K matrix product is divided among a GPU's work-groups.

    The result has the largest tile that gives enough work-groups. If none does, it has the smallest
    tile, and a long K is divided among several work-groups too (split-K).
    """
    for tile in TILES:
        tiles = -(-m // tile) * -(-n // tile)
        is_mostly_padding = 2 * min(m, n) <= tile
        if tiles >= ENOUGH_GROUPS and (tile == TILES[-1] or not is_mostly_padding):
            return GemmGrid(tile, tiles, 1)
    slices = -(-k // slice_size(k))
    # Two slices would save half of a short loop, and cost a second launch.
    return GemmGrid(tile, tiles, slices if slices > 2 else 1)


class GpuGemm:
    """Multiplies matrices on a GPU with gemm_local.cl. Each variant is compiled on first use."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self._partials = ScratchBuffer(device)
        self._kernels: dict[tuple[GemmLayout, int], tuple[Kernel, Kernel]] = {}

    def __call__(self, layout: GemmLayout, buffers: Sequence[Any], scalars: np.ndarray) -> None:
        """Add the slice size to the arguments of cl/gemm_arguments.cl, and enqueue one GEMM."""
        m, n, k = map(int, scalars[8:11])
        scalars[11] = slice_size(k)
        tile, tiles, splits = choose_grid(m, n, k)
        gemm, add_slices = self._kernels.get((layout, tile)) or self._prepare(layout, tile)
        partials = self._partials.get(splits * (m + 1) * n) if splits > 1 else None
        gemm((tiles * _GROUP[0], splits), _GROUP, *buffers, scalars, partials)
        if splits > 1:
            add_slices(*ITEM_PER_THREAD.launch_sizes((m + 1) * n), *buffers, scalars, partials)

    def _prepare(self, layout: GemmLayout, tile: int) -> tuple[Kernel, Kernel]:
        """Compile a program and launch it with no rows, since many drivers compile lazily."""
        device = self._device
        transposed = {"A_TRANSPOSED": int(layout == "tn"), "B_TRANSPOSED": int(layout == "nt")}
        text = define({**transposed, "GROUP_TILE": tile})
        text += source("common.cl", "gemm_arguments.cl", "gemm_local.cl")
        types = (*(None,) * 5, cltypes.long16, None)
        scalars = np.zeros(16, np.int64)
        scalars[8:12] = 0, 1, 0, MIN_SLICE
        empty = (*(None,) * 5, scalars, None)
        with device.build_lock([text]):
            gemm, add_slices = build_kernels(device, text, gemm=types, add_slices=types).values()
            device.warm_up(lambda: gemm(_GROUP, _GROUP, *empty))
            if tile == TILES[-1]:
                device.warm_up(lambda: add_slices(*ITEM_PER_THREAD.launch_sizes(1), *empty))
        self._kernels[layout, tile] = gemm, add_slices
        return gemm, add_slices
