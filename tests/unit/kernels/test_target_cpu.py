import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver_kernels.device import target_cpu
from paramserver_kernels.device.target_cpu import (
    ISA_LEVELS,
    NATIVE_CPU,
    cache_name,
    environment,
    isa_level,
    validate_cpu_name,
)
from paramserver_kernels.errors import DeviceError

V2, V3, V4 = ISA_LEVELS.values()


@pytest.mark.parametrize(
    ("flags", "level"),
    [
        (set(), None),
        (V2 - {"sse4_2"}, None),
        (V2, "x86-64-v2"),
        (V2 | V3 - {"movbe"}, "x86-64-v2"),
        (V2 | V3, "x86-64-v3"),
        (V2 | V4, "x86-64-v2"),
        (V2 | V3 | V4 - {"avx512vl"}, "x86-64-v3"),
        (V2 | V3 | V4 | {"avx512_fp16"}, "x86-64-v4"),
    ],
)
def test_isa_level_is_highest_fully_supported(flags: set[str], level: str | None) -> None:
    assert isa_level(flags) == level


@pytest.mark.parametrize(
    ("text", "level"),
    [
        (f"flags\t\t: {' '.join(V2 | V3)}\nflags : {' '.join(V2 | V3 | V4)}\n", "x86-64-v3"),
        ("Features : fp asimd\n", None),
        ("", None),
    ],
)
def test_host_level_is_common_to_all_cpus(
    text: str, level: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    target_cpu.host_isa_level.cache_clear()
    monkeypatch.setattr(Path, "read_text", lambda *_, **__: text)
    try:
        assert target_cpu.host_isa_level() == level
    finally:
        target_cpu.host_isa_level.cache_clear()


def test_cache_name_differs_by_target_and_host_level() -> None:
    targets = ("x86-64-v3", "x86-64-v4", NATIVE_CPU, "znver4")
    names = {cache_name(target, level) for target in targets for level in (*ISA_LEVELS, None)}
    assert len(names) == len(targets) * (len(ISA_LEVELS) + 1) - 2  # target == level has no suffix
    assert all(" " not in name and "/" not in name for name in names)


def test_inherited_cache_directory_is_not_nested(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("POCL_CACHE_DIR", "/somewhere")
    directory = environment("x86-64-v3", "x86-64-v4")["POCL_CACHE_DIR"]
    assert directory == "/somewhere/x86-64-v3-on-x86-64-v4"
    monkeypatch.setenv("POCL_CACHE_DIR", directory)  # as a child sees it
    assert environment("x86-64-v3", "x86-64-v4")["POCL_CACHE_DIR"] == directory


def test_native_sets_no_cpu_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("POCL_DEVICES", "pthread")
    assert not {"POCL_LLVM_CPU_NAME", "POCL_KERNELLIB_NAME"} & environment(NATIVE_CPU, None).keys()
    assert environment("x86-64-v4", None)["POCL_LLVM_CPU_NAME"] == "x86-64-v4"


def test_user_pocl_variables_are_preserved(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POCL_DEVICES", "POCL_KERNELLIB_NAME"):
        monkeypatch.delenv(name, raising=False)
        assert name in environment("x86-64-v3", None)
        monkeypatch.setenv(name, "mine")
        assert name not in environment("x86-64-v3", None)


@pytest.mark.parametrize("name", ["", " ", "a b", "-x", "x/y", "näm", "x\ny"])
def test_invalid_cpu_name_is_rejected(name: str) -> None:
    with pytest.raises(DeviceError, match=r"device.target_cpu .*native"):
        validate_cpu_name(name)


def run_in_subprocess(code: str, **variables: str) -> str:
    """Run `code` in a new process, since PoCL is configured once per process; return its stdout."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("POCL_")}
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={**clean, **variables},
        timeout=60,
        check=True,
        capture_output=True,
        text=True,
    )
    return done.stdout.strip()


def test_target_cannot_change_within_process() -> None:
    code = (
        "from paramserver_kernels.device import target_cpu\n"
        "from paramserver_kernels.errors import DeviceError\n"
        "print(target_cpu.start('x86-64-v2').name, target_cpu.start().name)\n"
        "try: target_cpu.start('x86-64-v3')\n"
        "except DeviceError as error: print(error)"
    )
    one, two = run_in_subprocess(code).splitlines()
    assert one == "x86-64-v2 x86-64-v2"
    assert "cannot be applied" in two
    assert "x86-64-v2" in two


def test_configured_target_overrides_environment() -> None:
    code = (
        "import os\n"
        "from paramserver_kernels.device import target_cpu\n"
        "print(target_cpu.start({}).name, os.environ.get('POCL_LLVM_CPU_NAME'))"
    )
    assert run_in_subprocess(
        code.format("")
    ) == f"{target_cpu.host_isa_level() or NATIVE_CPU} " + str(target_cpu.host_isa_level())
    assert run_in_subprocess(code.format(""), POCL_LLVM_CPU_NAME="haswell") == "haswell haswell"
    output = run_in_subprocess(code.format("'native'"), POCL_LLVM_CPU_NAME="haswell")
    assert output == "native None"


def test_no_kernel_calls_a_built_in_for_vectors() -> None:
    """With a target below the host's CPU, PoCL's compiler may never return from such a call."""
    call = re.compile(r"\b(?:all|any|select|(?:vload|vstore|shuffle|convert_)\w*) ?\(")
    sources = [*(Path(target_cpu.__file__).parents[1] / "cl").glob("*.cl")]
    assert sources
    for path in sources:
        assert not call.findall(re.sub(r"(?s)/\*.*?\*/", "", path.read_text())), path.name
