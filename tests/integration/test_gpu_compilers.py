"""Every GPU kernel compiles for AMD, NVIDIA and Intel, within the limits on spills and local memory."""

from importlib.resources import files

import pytest

from paramserver_kernels.device.device import source
from paramserver_kernels.device.discovery import devices
from tests.harness.gpu_compilers.compilers import TARGETS, Target, check
from tests.harness.gpu_compilers.programs import gpu_programs

CPU_ONLY = ("convolution.cl", "convolution_few", "convolution_nhwc", "vector_width.cl")
CPU_ONLY += ("gemm.cl", "gemm_prefetch.cl", "gemm_tile.cl", "pad.cl")
"""The beginnings of the names of the source files that no GPU compiles."""

# The 300 sums are all live throughout a loop whose length the compiler does not know.
SPILLS = """__kernel void bad(__global float *x, int n) {
  float sums[300];
  x += get_global_id(0);
  _Pragma("unroll") for (int i = 0; i < 300; i++) sums[i] = x[i];
  for (int j = 0; j < n; j++)
    _Pragma("unroll") for (int i = 0; i < 300; i++) sums[i] *= sums[(i + 1) % 300];
  _Pragma("unroll") for (int i = 0; i < 300; i++) x[i] = sums[i];
}"""
TOO_MUCH_LOCAL_MEMORY = """__kernel void bad(__global float *x, int n) {
  __local float tile[9216];
  tile[get_local_id(0)] = x[get_global_id(0)];
  barrier(CLK_LOCAL_MEM_FENCE);
  x[get_global_id(0)] = tile[n];
}"""
WRONG_ADDRESS_SPACE = "__kernel void bad(__global float *x) { __local float *y = x; }"


@pytest.fixture(params=TARGETS, ids=lambda target: target.name)
def target(request: pytest.FixtureRequest) -> Target:
    if missing := request.param.missing():
        pytest.skip(missing)
    return request.param


@pytest.fixture(scope="module")
def programs() -> dict[str, set[str]]:
    if not devices():
        pytest.skip("no OpenCL device on this host")
    return gpu_programs()


def test_every_source_file_for_gpus_is_in_a_program(programs: dict[str, set[str]]) -> None:
    names = {path.name for path in (files("paramserver_kernels") / "cl").iterdir()}
    unused = {name for name in names if not any(source(name) in text for text in programs)}
    assert {name for name in unused if not name.startswith(CPU_ONLY)} == set()


# CI compiles all kernels for the first target, and only those of test_bad_kernels_fail for the others.
@pytest.mark.parametrize(
    "target",
    [TARGETS[0], *(pytest.param(one, marks=pytest.mark.long) for one in TARGETS[1:])],
    ids=lambda target: target.name,
    indirect=True,
)
@pytest.mark.timeout(600)
def test_every_kernel_is_within_the_limits(target: Target, programs: dict[str, set[str]]) -> None:
    report = check(target, programs)
    assert report.problems == []
    assert len(report.usages) == sum(map(len, programs.values()))


def test_bad_kernels_fail(target: Target) -> None:
    spills, local, invalid = (
        check(target, {text: {"bad"}})
        for text in (SPILLS, TOO_MUCH_LOCAL_MEMORY, WRONG_ADDRESS_SPACE)
    )
    ((_, usage),) = spills.usages
    assert usage.spilled > 0
    expected = f"bad spills {usage.spilled} bytes on {target.name}"
    assert spills.problems == ([] if target.may_spill else [expected])
    assert local.problems == [f"bad takes 36864 bytes of local memory on {target.name}"]
    (problem,) = invalid.problems
    assert "bad does not compile" in problem
    assert "address space" in problem
