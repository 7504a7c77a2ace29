"""Runs the offline compilers, and reads each kernel's use of resources from their output.

AMD's code comes from LLVM's back end, which ROCm uses too. NVIDIA's comes from LLVM and NVIDIA's
assembler, and thus not from the front end of NVIDIA's driver. Both use libclc's built-in functions.
`ocloc` is the compiler of Intel's driver.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

MAX_LOCAL_BYTES = 32 * 1024
"""The local memory that OpenCL 1.2 guarantees, and that Apple's GPUs have."""
CLANG = "clang-19"
LIBCLC = Path("/usr/lib/clc")
UNPACKED_OCLOC = Path(sys.prefix) / "ocloc" / "usr"
OCLOC = shutil.which("ocloc", path=UNPACKED_OCLOC / "bin") or "ocloc"
SOURCE = "program.cl"


class Usage(NamedTuple):
    """The resources of one compiled kernel.

    Attributes:
        registers: The 32-bit vector registers of a work-item. On Intel's GPUs, this is its share of
            a hardware thread's fixed register file.
        spilled: The bytes of registers that a work-item spills.
        private: The bytes of a work-item's stack, which holds spills and dynamically indexed arrays.
        local: The bytes of a work-group's local memory.
    """

    registers: int
    spilled: int
    private: int
    local: int


class CompileError(Exception):
    """A compiler rejected a program."""


def _run(directory: Path, *command: str, env: Mapping[str, str] | None = None) -> str:
    done = subprocess.run(
        command, cwd=directory, env=env, capture_output=True, text=True, timeout=300, check=False
    )
    output = done.stdout + done.stderr
    if done.returncode != 0:
        errors = [line for line in output.splitlines() if re.search("error|fatal", line)]
        raise CompileError(errors[0] if errors else f"{command[0]} failed: {output.strip()}")
    return output


def _clang(directory: Path, library: str, *target: str) -> str:
    """Compile the program to the file ``program.s``, and return that assembly."""
    link = "-Xclang", "-mlink-builtin-bitcode", "-Xclang", str(LIBCLC / library)
    options = "-x", "cl", "-cl-std=CL1.2", "-O3", "-w", "-nogpulib", "-S", "-o", "program.s"
    _run(directory, CLANG, *options, *target, *link, SOURCE)
    return (directory / "program.s").read_text()


def _number(pattern: str, text: str) -> int:
    """Return the number that `pattern` captures. A compiler that words it differently is an error."""
    match = re.search(pattern, text)
    assert match, f"the compiler's output lacks {pattern!r}:\n{text}"
    return int(match[1])


def _amd(directory: Path) -> Iterator[tuple[str, Usage]]:
    target = "--target=amdgcn-amd-amdhsa", "-mcpu=gfx1030"
    assembly = _clang(directory, "amdgcn--amdhsa.bc", *target)
    for entry in assembly.split("\n  - .args:")[1:]:
        fields = dict(re.findall(r"^    \.(\w+): +(\S+)$", entry, re.MULTILINE))
        # Scalar registers are not counted: they spill into lanes of vector registers, not to memory.
        usage = Usage(
            registers=int(fields["vgpr_count"]),
            spilled=4 * int(fields["vgpr_spill_count"]),
            private=int(fields["private_segment_fixed_size"]),
            local=int(fields["group_segment_fixed_size"]),
        )
        yield fields["name"], usage


def _nvidia(directory: Path) -> Iterator[tuple[str, Usage]]:
    _clang(directory, "nvptx64--nvidiacl.bc", "--target=nvptx64--nvidiacl", "-march=sm_80")
    log = _run(directory, "ptxas", "-v", "-arch=sm_80", "program.s")
    for entry in log.split("Compiling entry function '")[1:]:
        usage = Usage(
            registers=_number(r"Used (\d+) registers", entry),
            spilled=sum(map(int, re.findall(r"(\d+) bytes spill stores", entry))),
            private=_number(r"(\d+) bytes stack frame", entry),
            local=_number(r"(\d+) bytes smem", entry) if "smem" in entry else 0,
        )
        yield entry.partition("'")[0], usage


def _intel(directory: Path) -> Iterator[tuple[str, Usage]]:
    libraries = os.pathsep.join(map(str, UNPACKED_OCLOC.glob("lib/*-linux-gnu")))
    options = "-file", SOURCE, "-device", "tgllp", "--format", "zebin", "-options", "-w"
    env = {**os.environ, "LD_LIBRARY_PATH": libraries}
    log = _run(directory, OCLOC, "compile", *options, env=env)
    # The log counts spills in registers of 32 bytes, which the work-items of a thread share.
    spills = dict(re.findall(r"kernel (\w+) .* spilled around (\d+)", log))
    # The binary has a section of YAML, which omits the values that are 0.
    (binary,) = directory.glob("*.bin")
    text = binary.read_bytes().decode("latin-1").partition("\nkernels:")[2]
    for entry in re.split(r"\n\S", text)[0].split("\n  - name:")[1:]:
        name = entry.split()[0]
        lanes = _number(r"simd_size: +(\d+)", entry)
        usage = Usage(
            registers=_number(r"grf_count: +(\d+)", entry) * 8 // lanes,
            spilled=int(spills.get(name, 0)) * 32 // lanes,
            private=sum(map(int, re.findall(r"usage: +\w+\s+size: +(\d+)", entry))) // lanes,
            local=_number(r"slm_size: +(\d+)", entry) if "slm_size" in entry else 0,
        )
        yield name, usage


class Target(NamedTuple):
    """A GPU architecture.

    Attributes:
        name: The compiler's name for it.
        compile: Compiles `SOURCE` in a directory, and yields each kernel's name and usage.
        needs: The programs and files that `compile` uses.
        may_spill: Whether spills are only reported. Intel's compiler accepts small ones on purpose, to
            run more work-items in a thread.
    """

    name: str
    compile: Callable[[Path], Iterator[tuple[str, Usage]]]
    needs: tuple[str | Path, ...]
    may_spill: bool = False

    def missing(self) -> str | None:
        """Return a message that names the first thing that this machine lacks, or None."""
        for one in self.needs:
            if not (one.exists() if isinstance(one, Path) else shutil.which(one)):
                if one == "ptxas":
                    return "NO PTXAS: it is part of NVIDIA's CUDA toolkit"
                return f"NO {one}: `scripts/gpu-kernels` installs it"
        return None


TARGETS = (
    Target("gfx1030", _amd, (CLANG, LIBCLC / "amdgcn--amdhsa.bc")),
    Target("sm_80", _nvidia, (CLANG, LIBCLC / "nvptx64--nvidiacl.bc", "ptxas")),
    Target("tgllp", _intel, (OCLOC,), may_spill=True),
)


class Report(NamedTuple):
    """The usage of each kernel, which may occur in several programs, and a line for each problem."""

    usages: list[tuple[str, Usage]]
    problems: list[str]


def check(target: Target, programs: Mapping[str, set[str]]) -> Report:
    """Compile `programs`, as from `gpu_programs`, and check their kernels against the limits."""
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        reports = list(pool.map(partial(_check_program, target), programs, programs.values()))
    usages = [usage for report in reports for usage in report.usages]
    return Report(usages, [problem for report in reports for problem in report.problems])


def _check_program(target: Target, text: str, kernels: set[str]) -> Report:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, SOURCE).write_text(text)
        try:
            compiled = dict(target.compile(Path(directory)))
        except CompileError as error:
            return Report([], [f"{min(kernels)} does not compile for {target.name}: {error}"])
    report = Report([(name, compiled[name]) for name in sorted(kernels)], [])
    for name, usage in report.usages:
        if usage.spilled and not target.may_spill:
            report.problems.append(f"{name} spills {usage.spilled} bytes on {target.name}")
        if usage.local > MAX_LOCAL_BYTES:
            report.problems.append(
                f"{name} takes {usage.local} bytes of local memory on {target.name}"
            )
    return report
