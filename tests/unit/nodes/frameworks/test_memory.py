"""Which errors count as a lack of memory."""

from __future__ import annotations

import pytest

from nodes.frameworks.memory import find_memory_error
from paramserver.errors import OutOfMemory


@pytest.mark.parametrize(
    "text",
    [
        "CUDA error: out of memory",
        "HIP out of memory. Tried to allocate 2.00 GiB",
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        "miopenStatusAllocFailed",
        "MPS backend out of memory (MPS allocated: 8.9 GB)",
        "Invalid buffer size: 14.40 GB",
        "[enforce fail at alloc_cpu.cpp:127] err == 0. DefaultCPUAllocator: can't allocate memory",
        "RESOURCE_EXHAUSTED: Failed to allocate request for 1.00GiB on device ordinal 0",
    ],
)
def test_failed_allocation_is_found_inside_other_errors(text: str) -> None:
    error = RuntimeError(text)
    wrapper = ValueError("the forward pass has failed")
    wrapper.__context__ = error
    assert find_memory_error(error) is error
    assert find_memory_error(ExceptionGroup("threads", [KeyError(), wrapper])) is error


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("CUDA error: an illegal memory access was encountered"),
        RuntimeError("RESOURCE_EXHAUSTED: quota exceeded"),
        OutOfMemory("shard-0 is out of memory"),
    ],
)
def test_other_errors_are_not_taken_for_a_lack_of_memory(error: Exception) -> None:
    error.__cause__ = error
    assert find_memory_error(error) is None
