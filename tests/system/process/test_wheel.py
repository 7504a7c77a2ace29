"""Packaging: contents of the wheel and the sdist, installation, and package name conflicts."""

import re
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.harness.process import ROOT
from tests.harness.wheels import PACKAGES, TRAIN, Environment, build, build_foreign_wheel, call

pytestmark = pytest.mark.usefixtures("no_orphans")


def list_files(*directories: str, root: Path = ROOT) -> set[str]:
    """Return the files under some directories, as paths relative to ``root``."""
    paths = (path for directory in directories for path in (root / directory).rglob("*"))
    files = (path for path in paths if path.is_file() and "__pycache__" not in path.parts)
    return {path.relative_to(root).as_posix() for path in files}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(ROOT, "wheel", tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    environment = Environment(tmp_path_factory.mktemp("venv"), share_dependencies=True)
    environment.install(wheel)
    return environment


def test_constraints_pin_every_dependency_without_urls() -> None:
    text = (ROOT / "constraints.txt").read_text()
    assert "://" not in text
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    matches = [re.fullmatch(r"([\w.-]+)==([\w.]+)( ; .+)?", line) for line in lines]
    assert all(matches)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for group in (project["dependencies"], *project["optional-dependencies"].values()):
        for requirement in map(Requirement, group):
            name = canonicalize_name(requirement.name)
            pins = [match[2] for match in matches if match[1] == name]
            satisfied = pins and all(pin in requirement.specifier for pin in pins)
            assert satisfied or name == "paramserver", f"{requirement}: run scripts/pin"


def test_wheel_contains_exactly_the_three_packages(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as file:
        names = set(file.namelist())
    info = f"{'-'.join(wheel.name.split('-')[:2])}.dist-info"
    metadata = {name for name in names if name.startswith(f"{info}/")}
    assert f"{info}/licenses/LICENSE" in metadata
    kernels = list_files("paramserver_kernels", root=ROOT / "kernels")
    assert names - metadata == kernels | list_files("paramserver", "nodes")
    assert {
        *(f"{package}/py.typed" for package in PACKAGES),
        "paramserver_kernels/cl/gemm.cl",
        "nodes/builtin/recipe/bundled/digits.toml",
        "nodes/builtin/data/bundled/digits.csv.gz",
        "nodes/builtin/data/bundled/iris.csv",
        "paramserver/monitor/status/static/page.html",
    } <= names


def test_sdist_is_complete_and_builds_the_same_wheel(wheel: Path, tmp_path: Path) -> None:
    with tarfile.open(build(ROOT, "sdist", tmp_path / "sdist")) as file:
        file.extractall(tmp_path / "source")
    (source,) = (tmp_path / "source").iterdir()
    assert build(source, "wheel", tmp_path / "rebuilt").read_bytes() == wheel.read_bytes()
    expected = list_files("tests", "scripts", "docs", ".ci") | {p.name for p in ROOT.glob("*.md")}
    expected |= {"LICENSE", "pyproject.toml", "constraints.txt", "mkdocs.yml"}
    assert {name for name in expected if not (source / name).is_file()} == set()
    assert {"CONTRIBUTING.md", "SECURITY.md", "README.md", "CHANGELOG.md"} <= expected
    assert (source / "scripts/test").stat().st_mode & 0o100, "lost the executable bit"


def test_modules_in_the_working_directory_are_ignored(
    installed: Environment, tmp_path: Path
) -> None:
    for name in ("nodes", "paramserver_kernels", "random"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('a user module was imported')\n")
    installed.assert_trains(installed.program("paramserver"), cwd=tmp_path)


@pytest.mark.long
def test_editable_install_does_not_shadow_a_kernels_package(tmp_path: Path) -> None:
    """The checkout's kernels/ has no __init__.py, so an installed `kernels` takes precedence."""
    code = f"import hatchling.build; hatchling.build.build_editable({str(tmp_path)!r})"
    assert call(sys.executable, "-c", code, cwd=ROOT).returncode == 0
    environment = Environment(tmp_path / "venv", share_dependencies=False)
    environment.install(next(tmp_path.glob("paramserver-*.whl")))
    environment.install(build_foreign_wheel(tmp_path, "kernels"))
    for cwd in (tmp_path, ROOT, ROOT / "kernels"):
        assert environment.locate("kernels", cwd).is_relative_to(environment.packages)
        assert environment.locate("paramserver_kernels", cwd).is_relative_to(ROOT / "kernels")


def startup_error(environment: Environment, cwd: Path, **variables: str) -> str:
    """Check that every entry point exits with code 3 and the same one-line error; return it."""
    messages = set()
    for program, *command in (
        ("node", environment.program("node"), "--join", "127.0.0.1:1"),
        ("paramserver", environment.program("paramserver"), *TRAIN),
        ("paramserver", environment.program("paramserver"), "start", "--embedded"),
        ("paramserver", environment.program("python"), "-m", "paramserver", "doctor"),
    ):
        result = call(*command, cwd=cwd, **variables)
        assert (result.returncode, result.stdout) == (3, ""), result.stderr
        name, _, text = result.stderr.partition(": ")
        assert (name, text.count("\n")) == (program, 1)
        messages.add(text.rstrip())
    (message,) = messages
    return message


CONFLICT = (
    "/nodes/__init__.py from nodes 9.1 conflicts with paramserver's nodes package: "
    "install paramserver in a separate virtual environment"
)


@pytest.mark.long  # the next test reports the same conflict
@pytest.mark.parametrize("last", ["ours", "foreign"])
def test_overwritten_nodes_package_is_reported(wheel: Path, tmp_path: Path, last: str) -> None:
    environment = Environment(tmp_path / "venv", share_dependencies=True)
    foreign = build_foreign_wheel(tmp_path, "nodes")
    for path in (foreign, wheel) if last == "ours" else (wheel, foreign):
        environment.install(path)
    assert startup_error(environment, tmp_path) == f"{environment.packages}{CONFLICT}"
    if last == "foreign":
        environment.pip("uninstall", "--quiet", "--yes", "nodes")
        assert startup_error(environment, tmp_path).endswith("is missing: reinstall paramserver")


def test_shadowing_package_is_reported(installed: Environment, tmp_path: Path) -> None:
    other = Environment(tmp_path / "other", share_dependencies=False)
    other.install(build_foreign_wheel(tmp_path, "nodes"))
    message = startup_error(installed, tmp_path, PYTHONPATH=str(other.packages))
    assert message == f"{other.packages}{CONFLICT}"


def test_shadowing_file_is_reported(installed: Environment, tmp_path: Path) -> None:
    path = tmp_path / "nodes.py"
    path.write_text("raise SystemExit('a user module was imported')\n")
    result = call(installed.program("python"), "-m", "paramserver", "doctor", cwd=tmp_path)
    assert result.returncode == 3
    assert result.stderr.startswith(f"paramserver: {path} shadows paramserver's nodes package: ")
