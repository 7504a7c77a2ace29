"""The shell scripts, run in a copy of the checkout with fake Python, pip and apt-get executables."""

import os
import platform
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.harness.process import ROOT, run
from tests.harness.skips import ALLOWED_SKIPS

IS_ROOT = os.geteuid() == 0
SYSTEM_POCL = Path("/etc/OpenCL/vendors/pocl.icd").exists()
EVERYWHERE = "<tests><scripts/benchmarks/tests><scripts/reference/tests>"
TOOLS = (
    "awk bash cat chmod cksum cp dirname env find flock grep head mkdir mktemp mv readlink rm "
    "git nice tail touch"
)

FAKE_PYTHON = r"""
case "$*" in
*'-m venv'*)
  echo venv >>"$RECORD"
  rm -rf "${!#}" && mkdir -p "${!#}/bin" && cp "$0" "${!#}/bin/python"
  echo "echo 'pip from ${!#}/lib' ${PIP_CONFIG:-}" >"${!#}/bin/pip" && chmod +x "${!#}/bin/pip"
  ;;
*'-m pip install'*' torch') ;;
*'-m pip install'*' uv') [[ -z ${NO_UV:-} ]] ;;
*'-m pip install'* | *'-m uv pip install'*)
  echo "pip ${!#}" >>"$RECORD"
  echo "$0 $*" >"$RECORD.installer"
  [[ -z ${PIP_FAILS:-} ]] || { echo 'no matching distribution' && exit 1; }
  for program in paramserver ruff mypy lint-imports mkdocs; do cp "$TOOL" "${0%/*}/$program"; done
  ;;
*'-m paramserver_kernels.device'*)
  echo probe >>"$RECORD.probes"
  [[ -z ${NO_DEVICE:-} ]] || grep -q pocl-opencl-icd "$RECORD" || { echo 'build failed' && exit 3; }
  ;;
*fcntl*) exec "$REAL_PYTHON" "$@" ;;
-m*) exec "$TOOL" "$@" ;;
esac
"""

# Replaces paramserver, ruff, mypy and the like: prints its name, its arguments and its environment.
FAKE_TOOL = r"""
echo "${0##*/}"
printf '<%s>' "$@"
echo
echo "PYTHONPATH=${PYTHONPATH-} PYTHONHOME=${PYTHONHOME-} in $PWD" \
  "device=${PARAMSERVER_DEVICE__SELECT-} no_cache=${PIP_NO_CACHE_DIR-}"
[[ ${FAILS:-} != "${0##*/}" && $* != *"${FAILS:-none}" ]] || exit 7
"""

FAKE_APT = r"""
case "$*" in
*'install -s'*) echo 'Inst libpocl2 (3.1 Debian)' ;;
*download*) touch libpocl2.deb ;;
indextargets*) echo file:/debian ;;
*) echo "apt-get $*" >>"$RECORD" ;;
esac
"""


@dataclass
class Checkout:
    """A copy of the scripts and the packaging files, with a PATH of fake executables."""

    base: Path
    root: Path

    @property
    def record(self) -> list[str]:
        """One line for each environment created and each installation so far."""
        path = self.base / "record"
        return path.read_text().splitlines() if path.exists() else []

    def start(self, name: str, *arguments: str, **variables: str) -> subprocess.Popen[str]:
        paths = {"PATH": "bin", "HOME": "", "RECORD": "record", "TOOL": "tool"}
        return subprocess.Popen(
            [self.root / "scripts" / name, *arguments],
            cwd=self.base,
            env={key: str(self.base / path) for key, path in paths.items()} | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def call(
        self, name: str, *arguments: str, status: int = 0, **variables: str
    ) -> tuple[str, str]:
        """Run a script, check its exit status, and return its stdout and stderr."""
        with self.start(name, *arguments, **variables) as process:
            out, err = process.communicate(timeout=30)
        assert process.returncode == status, err
        return out, err

    def add_executable(self, name: str, script: str) -> None:
        (self.base / name).write_text(f"#!/usr/bin/env bash\n{script}")
        (self.base / name).chmod(0o755)


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    checkout = Checkout(tmp_path, tmp_path / "a check out")
    ignored = shutil.ignore_patterns("benchmarks")
    shutil.copytree(ROOT / "scripts", checkout.root / "scripts", ignore=ignored)
    for name in ("pyproject.toml", "constraints.txt", ".python-version"):
        shutil.copy(ROOT / name, checkout.root)
    (tmp_path / "bin").mkdir()
    for tool in TOOLS.split():
        (tmp_path / "bin" / tool).symlink_to(shutil.which(tool))
    for name in ("tool", "bin/chromium", "bin/ip"):
        checkout.add_executable(name, FAKE_TOOL)
    checkout.add_executable("bin/apt-get", FAKE_APT)
    checkout.add_executable("bin/python3", FAKE_PYTHON)
    checkout.add_executable("bin/paramserver", "exit 88")  # another installation must not be run
    return checkout


def pip_installs(checkout: Checkout) -> list[str]:
    """Return the targets of all pip installations, without the checkout's path."""
    lines = (line for line in checkout.record if line.startswith("pip "))
    return [line.removeprefix("pip ").removeprefix(str(checkout.root)) for line in lines]


@pytest.mark.parametrize(
    ("given", "recipe"),
    [
        ([], ["digits"]),
        (["--json"], ["digits"]),
        (["--epochs", "3"], ["digits"]),
        (["mnist"], []),
        (["mnist", "--help"], []),
        (["my recipe.toml", "--json", ""], []),
        (["--resume", "runs/one"], []),
        (["--json", "--resume=runs/one"], []),
    ],
)
def test_run_forwards_arguments(checkout: Checkout, given: list[str], recipe: list[str]) -> None:
    program, arguments, _ = checkout.call("run", *given)[0].splitlines()
    assert program == "paramserver"
    assert arguments == "".join(f"<{argument}>" for argument in ["train", *recipe, *given])


@pytest.mark.parametrize("flag", ["--help", "-h"])
@pytest.mark.parametrize("name", ["run", "test", "docs", "pin", "package"])
def test_help_installs_nothing(checkout: Checkout, name: str, flag: str) -> None:
    out, err = checkout.call(name, flag)
    assert f"\n  scripts/{name} " in out
    assert "#" not in out
    assert (err, checkout.record) == ("", [])


def test_run_installs_once_and_logs_to_stderr(checkout: Checkout) -> None:
    out, err = checkout.call("run")
    assert (out.count("\n"), err.count("\n")) == (3, 1)
    assert checkout.call("run")[1] == ""
    assert checkout.record == ["venv", f"pip {checkout.root}"]


def test_run_ignores_an_active_environment(checkout: Checkout) -> None:
    variables = dict.fromkeys(("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV"), "/nowhere")
    out, _ = checkout.call("run", CDPATH="/usr", **variables)
    assert f"PYTHONPATH= PYTHONHOME= in {checkout.base}" in out


@pytest.mark.parametrize(("home", "no_cache"), [("", "1"), ("/nowhere", "1"), ("/tmp", "")])
def test_pip_cache_needs_a_home_directory(checkout: Checkout, home: str, no_cache: str) -> None:
    assert checkout.call("run", HOME=home)[0].endswith(f"no_cache={no_cache}\n")


def test_run_works_through_a_symlink(checkout: Checkout) -> None:
    (checkout.base / "link").symlink_to(checkout.root / "scripts" / "run")
    checkout.call(str(checkout.base / "link"))
    assert (checkout.root / ".venv").is_dir()


def test_concurrent_setups_install_once(checkout: Checkout) -> None:
    for process in [checkout.start("run") for _ in range(4)]:
        with process:
            _, err = process.communicate(timeout=30)
        assert process.returncode == 0, err
    assert checkout.record == ["venv", f"pip {checkout.root}"]


def test_run_needs_nothing_that_macos_lacks(checkout: Checkout) -> None:
    for name in ("apt-get", "flock", "readlink"):
        (checkout.base / "bin" / name).unlink()
    readlink = f'[[ $1 == -- ]] && exec {shutil.which("readlink")} "$@"'
    checkout.add_executable("bin/readlink", readlink)
    checkout.add_executable("macos", "OSTYPE=darwin23; enable -n mapfile readarray 2>/dev/null")
    (checkout.base / "bin/link").symlink_to("../a check out/scripts/run")
    (link := checkout.base / "link").symlink_to(checkout.base / "bin/link")
    variables = {"BASH_ENV": str(checkout.base / "macos"), "REAL_PYTHON": sys.executable}
    for process in [checkout.start(str(link), "mnist", **variables) for _ in range(4)]:
        with process:
            out, err = process.communicate(timeout=30)
        assert (process.returncode, "missing" in err) == (0, False), err
        assert "<train><mnist>" in out
    assert checkout.record == ["venv", f"pip {checkout.root}"]


@pytest.mark.parametrize("name", ["run", "zookeeper", "lib/environment.sh"])
def test_run_uses_nothing_that_bash_3_lacks(name: str) -> None:
    newer = (
        r"\b(?:coproc|wait -n)\b",
        r"\b(?:declare|local) -\w*[Agnlu]",
        r"\$\{\w+(?:[,^]|@\w|\[-)",  # case conversion, transformations and negative indices
        r"&>>|\|&|;&|\[\[ -v |exec \{",
        r"\bsed\b|\bstat\b|readlink -f",  # BSD's have other options
    )
    code = re.sub(r"(?m)^ *#.*", "", (ROOT / "scripts" / name).read_text())
    assert re.findall("|".join(newer), code) == []


def test_interrupted_setup_starts_over(checkout: Checkout) -> None:
    checkout.call("run")
    (checkout.root / ".venv" / ".installing").touch()
    checkout.call("run")
    assert checkout.record == ["venv", f"pip {checkout.root}"] * 2


def test_copied_checkout_gets_a_new_environment(checkout: Checkout) -> None:
    checkout.call("run")
    copy = Checkout(checkout.base, shutil.copytree(checkout.root, checkout.base / "copy"))
    copy.call("run")
    assert copy.record[2:] == ["venv", f"pip {copy.root}"]


@pytest.mark.parametrize(
    ("name", "old", "new", "installs"),
    [
        ("pyproject.toml", "line-length = 100", "line-length = 99", 1),
        ("pyproject.toml", "numpy>=", "numpy>=9", 2),
        ("constraints.txt", "numpy==", "numpy==9", 2),
    ],
)
def test_only_dependency_changes_reinstall(
    checkout: Checkout, name: str, old: str, new: str, installs: int
) -> None:
    checkout.call("run")
    path = checkout.root / name
    path.write_text(path.read_text().replace(old, new))
    checkout.call("run")
    assert checkout.record == ["venv", *[f"pip {checkout.root}"] * installs]


def test_failed_install_is_reported_and_retried(checkout: Checkout) -> None:
    out, err = checkout.call("run", status=3, PIP_FAILS="1")
    assert out == ""
    assert "no matching distribution" in err
    checkout.call("run")


def test_missing_package_is_installed_or_named(checkout: Checkout) -> None:
    out, err = checkout.call("run", NO_DEVICE="1")
    command = "install -y --no-install-recommends pocl-opencl-icd"
    assert "run: no working OpenCL device: build failed\n" in err
    if IS_ROOT:
        assert any(line.endswith(command) for line in checkout.record)
    else:
        assert f"sudo apt-get update && sudo apt-get {command}\n" in err
    assert ("device=numpy" in out) != IS_ROOT


def test_numpy_is_used_until_a_device_works(checkout: Checkout) -> None:
    (checkout.base / "bin/apt-get").unlink()
    for _ in range(2):
        out, err = checkout.call("run", NO_DEVICE="1")
        assert "missing pocl-opencl-icd" in err
        assert "device=numpy" in out
    for _ in range(2):
        out, err = checkout.call("run")
        assert (err, "device=numpy" in out) == ("", False)
    assert (checkout.base / "record.probes").read_text().count("probe") == 3


def test_missing_python_is_named(checkout: Checkout) -> None:
    for name in ("python3", "apt-get"):
        (checkout.base / "bin" / name).unlink()
    out, err = checkout.call("run", status=3)
    assert out == ""
    assert "missing python3-venv" in err.splitlines()[-1]


def system_packages(checkout: Checkout, *arguments: str) -> set[str]:
    """Run scripts/test without apt-get; return the names of what it found missing."""
    (checkout.base / "bin/apt-get").unlink(missing_ok=True)
    (checkout.base / "bin/chromium").unlink(missing_ok=True)
    out, err = checkout.call("test", *arguments)
    assert "test: pytest passed" in out
    return set(re.findall(r"tests that need (\S+) will be skipped", err))


def test_default_tier(checkout: Checkout) -> None:
    out, _ = checkout.call("test", "-k", "tests")
    stages = re.findall(r"^test: (.*) passed", out, re.MULTILINE)
    assert stages == ["setup", "ruff check", "ruff format", "pytest", "mypy", "import contracts"]
    assert "<-m><not system and not integration and not long><-k><tests>\n" in out
    checkout.call("run")
    assert pip_installs(checkout) == ["[test]"]
    assert system_packages(checkout) == {"ZooKeeper"}


@pytest.mark.parametrize(
    ("variables", "installer"),
    [({}, "uv"), ({"NO_UV": "1"}, "pip"), ({"PIP_CONFIG": "global.index-url=mirror"}, "pip")],
)
def test_uv_installs_unless_it_fails_or_pip_has_a_mirror(
    checkout: Checkout, variables: dict[str, str], installer: str
) -> None:
    checkout.call("test", **variables)
    assert f" -m {installer} " in (checkout.base / "record.installer").read_text()


@pytest.mark.parametrize(
    ("options", "name", "versions"),
    [
        ("--python 3.15", "3.15", "--constraint"),
        ("--lowest", "3.14-lowest", "--resolution lowest-direct"),
        ("--lowest --python=3.15", "3.15-lowest", "--resolution lowest-direct"),
        ("--newest", "3.15-newest", "--upgrade --resolution highest --editable"),
    ],
)
def test_other_versions_get_their_own_environment(
    checkout: Checkout, options: str, name: str, versions: str
) -> None:
    python = "python" + name.partition("-")[0]
    assert f"found no {python}" in checkout.call("test", *options.split(), status=3)[1]
    checkout.add_executable(f"bin/{python}", FAKE_PYTHON)
    out, _ = checkout.call("test", *options.split())
    assert "<-m><not system and not integration and not long>\n" in out
    assert "mypy" not in out
    command = (checkout.base / "record.installer").read_text()
    assert command.startswith(f"{checkout.root}/.venvs/{name}/bin/python ")
    assert versions in command
    assert not (checkout.root / ".venv").exists()


def test_newest_versions_are_looked_up_each_time(checkout: Checkout) -> None:
    checkout.add_executable("bin/python3.14", FAKE_PYTHON)
    for _ in range(2):
        checkout.call("test", "--newest", "--python", "3.14")
    assert pip_installs(checkout) == ["[test]"] * 2
    assert checkout.record.count("venv") == 1


def test_other_versions_do_not_pass_without_a_device(checkout: Checkout) -> None:
    (checkout.base / "bin/apt-get").unlink()
    checkout.add_executable("bin/python3.14", FAKE_PYTHON)
    assert "need a working OpenCL" in checkout.call("test", "--lowest", status=3, NO_DEVICE="1")[1]


@pytest.mark.parametrize("options", ["--python", "--python --lowest", "--python=../3.14"])
def test_python_option_needs_a_version(checkout: Checkout, options: str) -> None:
    assert "--python: expected" in checkout.call("test", *options.split(), status=2)[1]
    assert checkout.record == []


def test_system_tier(checkout: Checkout) -> None:
    out, _ = checkout.call("test", "--system")
    assert f"<-m><system and not integration and not long>{EVERYWHERE}\n" in out
    assert "mypy" not in out
    assert pip_installs(checkout) == ["[test]"]
    assert system_packages(checkout, "--system") >= {"ZooKeeper", "chromium"}


def test_integration_tier(checkout: Checkout) -> None:
    out, _ = checkout.call("test", "--integration")
    assert f"<worksteal><-m><not serial and integration and not long>{EVERYWHERE}\n" in out
    assert f"<-n><0><-m><serial and integration and not long>{EVERYWHERE}\n" in out
    checkout.call("test")
    assert pip_installs(checkout) == ["[test,integration]"]


@pytest.mark.parametrize(
    ("path", "markers", "extras"),
    [
        ("tests/unit", "not integration and not long", "[test]"),
        ("tests/system/web", "not integration and not long", "[test]"),
        ("tests/system/test_a.py::test_long", "", "[test]"),
        ("tests/integration/test_a.py", "not serial and not long", "[test,integration]"),
    ],
)
def test_named_tests_run_whatever_their_tier(
    checkout: Checkout, path: str, markers: str, extras: str
) -> None:
    out, _ = checkout.call("test", path, "-k", "a or b")
    assert f"<-m><{markers}><-k><a or b><{path}>\n" in out
    assert "mypy" not in out
    assert pip_installs(checkout) == [extras]


def test_servers_are_installed_once_if_there_is_a_conda(checkout: Checkout) -> None:
    assert "tests that need MinIO will be skipped" in checkout.call("test", "--integration")[1]
    install = (
        'mkdir -p "$5/bin" && for name in minio kube-apiserver; do cp "$TOOL" "$5/bin/$name"; done'
        ' && echo "conda ${!#}" >>"$RECORD"'
    )
    checkout.add_executable("bin/micromamba", install)
    for _ in range(2):
        assert "MinIO will be skipped" not in checkout.call("test", "--integration")[1]
    assert checkout.record.count("conda minio-server") == checkout.record.count("conda etcd") == 1


def test_missing_device_does_not_stop_the_tests(checkout: Checkout) -> None:
    (checkout.base / "bin/apt-get").unlink()
    assert "test: pytest passed" in checkout.call("test", NO_DEVICE="1")[0]


@pytest.mark.parametrize(
    ("fails", "stage"),
    [
        ("ruff", "ruff check"),
        ("mypy", "mypy"),
        ("lint-imports", "import contracts"),
        ("not long", "pytest"),
    ],
)
def test_failing_stage_is_named_last(checkout: Checkout, fails: str, stage: str) -> None:
    out, _ = checkout.call("test", status=7, FAILS=fails)
    assert out.splitlines()[-1].startswith(f"test: {stage} FAILED")


@pytest.mark.skipif(platform.machine() != "x86_64", reason="Intel's runtime needs x86-64")
def test_all_runs_other_implementations_and_mutations(checkout: Checkout) -> None:
    checkout.add_executable("bin/oclgrind", 'echo "oclgrind $*"')
    checkout.add_executable("bin/dpkg", 'mkdir -p "$3/usr/lib"; touch "$3/usr/lib/libpocl.so.2"')
    checkout.add_executable("bin/unshare", 'echo "$OCL_ICD_VENDORS: ${!#}"')
    out, err = checkout.call("test", "--all")
    assert "SKIPPED" not in err.replace("SKIPPED older CPUs", "")
    assert f"<worksteal><-m><not serial><--seed><random>{EVERYWHERE}\n" in out
    assert f"<-n><0><-m><serial><--seed><random>{EVERYWHERE}\n" in out
    venv = checkout.root / ".venv"
    icd = (venv / "intel-opencl/vendors/intel.icd").read_text()
    assert icd == f"{venv}/intel-opencl/lib/libintelocl.so\n"
    assert out.count("<worksteal><tests/device>") == (1 if SYSTEM_POCL else 2)
    if not SYSTEM_POCL:
        icd = (venv / "debian-pocl/vendors/pocl.icd").read_text()
        assert icd == f"{venv}/debian-pocl/usr/lib/libpocl.so.2\n"
    assert f"{venv}/mesa/etc/OpenCL/vendors/rusticl.icd: tests/device\n" in out
    first, second = (line for line in out.splitlines() if line.startswith("oclgrind "))
    assert first.endswith("-m not heavy and not integration tests/device")
    assert "__AVX512F__" in second
    out, _ = checkout.call("test", "--all", status=7, FAILS="--mutations")
    assert "test: mutation tests FAILED" in out
    assert pip_installs(checkout) == ["[test,integration]", "intel-cmplr-lib-rt"]


def test_all_reports_unavailable_implementations(checkout: Checkout) -> None:
    _, err = checkout.call("test", "--all", "tests/unit")
    assert "SKIPPED other OpenCL implementations" in err
    (checkout.base / "bin/apt-get").unlink()
    _, err = checkout.call("test", "--all", PIP_FAILS="1")
    assert err.count("SKIPPED Intel's runtime") == err.count("SKIPPED Mesa") == 2
    assert SYSTEM_POCL or err.count("SKIPPED Debian's PoCL") == 2
    assert err.splitlines()[-1].startswith("test: SKIPPED Oclgrind")


def test_bench_and_docs(checkout: Checkout) -> None:
    out, _ = checkout.call("bench", "gemm", "a b")
    assert f"<-m><scripts.benchmarks><gemm><a b>\nPYTHONPATH={checkout.root} " in out
    assert "mkdocs\n<build><--strict>\n" in checkout.call("docs")[0]
    assert "mkdocs\n<serve>\n" in checkout.call("docs", "serve")[0]
    assert pip_installs(checkout) == ["[bench]", "[docs]"]


def test_strict_skips_fails_unexpected_skips(tmp_path: Path) -> None:
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('nonesuch')")
    (tmp_path / "test_functions.py").write_text(
        f"import pytest\ndef test_allowed(): pytest.skip({next(iter(ALLOWED_SKIPS))!r})\n"
        "def test_unexpected(): pytest.skip('no OpenCL device')"
    )
    options = ("-p", "tests.harness.skips", "--strict-skips", "--continue-on-collection-errors")
    result = run("pytest", *options, cwd=tmp_path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert "1 failed, 1 skipped, 1 error" in result.stdout


def test_every_allowed_skip_is_still_in_use() -> None:
    paths = [path for path in (ROOT / "tests").rglob("*.py") if path.name != "skips.py"]
    source = "".join(path.read_text() for path in paths)
    assert [fragment for fragment in ALLOWED_SKIPS if fragment not in source] == []
