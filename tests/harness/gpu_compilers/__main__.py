"""The command line of ``scripts/gpu-kernels``."""

import sys

from tests.harness.gpu_compilers.compilers import TARGETS, Usage, check
from tests.harness.gpu_compilers.programs import gpu_programs

ROW = "{:8} {:44}" + " {:>9}" * len(Usage._fields)


def main(part: str = "") -> int:
    """Report on the programs that have a kernel with `part` in its name; return the exit status."""
    programs = {
        text: kernels
        for text, kernels in gpu_programs().items()
        if any(part in name for name in kernels)
    }
    problems = [] if programs else [f"no kernel's name contains {part!r}"]
    print("Local memory is in bytes per work-group; spills and private memory, per work-item.")
    print(ROW.format("target", "kernel", *Usage._fields))
    for target in TARGETS:
        if missing := target.missing():
            print(f"{target.name:8} SKIPPED: {missing}")
            continue
        report = check(target, programs)
        for name, usage in report.usages:
            print(ROW.format(target.name, name, *usage), flush=True)
        problems += report.problems
    for problem in problems:
        print(f"FAILED: {problem}")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:2]))
