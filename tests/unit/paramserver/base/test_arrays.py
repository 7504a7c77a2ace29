"""Arrays in aligned memory."""

from __future__ import annotations

from paramserver.base.arrays import aligned


def test_memory_for_slices_is_aligned_to_128_bytes() -> None:
    assert all(aligned(count).ctypes.data % 128 == 0 for count in range(1, 40))
