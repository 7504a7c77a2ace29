"""The rules of the architecture that the import contracts cannot see."""

from __future__ import annotations

import ast
import importlib
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator

import pytest

from paramserver import __version__
from paramserver.base.exports import exported_names
from paramserver.base.package_names import INSTALL_ROOT
from tests.harness.linux_names import MODULES, linux_names
from tests.harness.process import ROOT

SANS_IO = (
    "nodes.run.detached.watch_machine",
    "paramserver.errors",
    "paramserver.config",
    "paramserver.rpc.wire",
    "paramserver.base.arrays",
    "paramserver.base.clock",
    "paramserver.base.counts",
    "paramserver.base.identity",
    "paramserver.base.spans",
    "paramserver.base.timing",
    "paramserver.base.wording",
    "paramserver.cluster.chain",
    "paramserver.cluster.map",
    "paramserver.cluster.map_entries",
    "paramserver.coordination.member_info",
    "paramserver.cluster.leader.admission",
    "paramserver.cluster.leader.allocation",
    "paramserver.cluster.leader.decisions",
    "paramserver.cluster.leader.durable",
    "paramserver.cluster.leader.failover",
    "paramserver.cluster.leader.placement",
    "paramserver.cluster.leader.recovery_timer",
    "paramserver.cluster.leader.view",
    "paramserver.shard.compression.slices",
    "paramserver.shard.compression.shadows",
    "paramserver.shard.dedup",
    "paramserver.shard.dense.payloads",
    "paramserver.shard.dense.pushes",
    "paramserver.shard.dense.sums",
    "paramserver.shard.dense.transaction",
    "paramserver.shard.dense.update_ops",
    "paramserver.shard.pinning",
    "paramserver.shard.jobs",
    "paramserver.shard.memory",
    "paramserver.shard.reducer.chunks",
    "paramserver.shard.reducer.precision",
    "paramserver.shard.replication.rows",
    "paramserver.shard.rows.requests",
    "paramserver.shard.slice",
    "paramserver.shard.loading",
    "paramserver.shard.store",
    "paramserver.shard.table",
    "paramserver.scheduler.machine",
    "paramserver.scheduler.replicated.replicated_run",
    "paramserver.worker.bsp.machine",
    "paramserver.checkpoint.manifest",
    "paramserver.remote.daemon.lifecycle",
    "paramserver.remote.daemon.takeover",
    "paramserver.remote.daemon.terms",
    "paramserver.monitor.health.assessment",
    "paramserver.monitor.health.row_usage",
    "nodes.builtin.solvers.conjugate_gradient",
    "nodes.builtin.solvers.lbfgs",
    "nodes.builtin.solvers.line_gradient_descent",
    "nodes.builtin.solvers.solver",
)
"""The modules and packages that hold state machines, or pure functions that those use."""

IMPORT_ALL = """
import importlib, pkgutil, sys
for name in sys.argv[1:]:
    path = getattr(importlib.import_module(name), "__path__", [])
    for module in pkgutil.walk_packages(path, f"{name}."):
        importlib.import_module(module.name)
    assert "asyncio" not in sys.modules, name
"""
SUBPACKAGES = sorted(
    f"{path.parts[-3]}.{path.parts[-2]}"
    for root in ("paramserver", "nodes")
    for path in (INSTALL_ROOT / root).glob("*/__init__.py")
    if "lazy_exports" in path.read_text()
)


def test_state_machines_do_not_import_asyncio() -> None:
    command = [sys.executable, "-c", IMPORT_ALL, *SANS_IO]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


START_A_SCRIPT = """
import sys
import nodes.cli.run, nodes.frameworks.driver.session
assert "paramserver.peer.peer" not in sys.modules, "the driver would start its peers late"
import nodes.cli.worker, nodes.frameworks.check.group, nodes.frameworks.loop
import nodes.frameworks.worker.parent, nodes.frameworks.worker.process
print(*sys.modules)
"""
UNNEEDED_BY_SCRIPTS = {
    *("aiohttp", "aiozk", "cryptography", "duckdb", "ml_dtypes", "pyarrow", "pyopencl", "rich"),
    *("nodes.builtin.data", "nodes.builtin.models", "nodes.builtin.recipe"),
    *("paramserver.checkpoint.service", "paramserver.cluster.leader.service"),
    *("paramserver.remote.ssh", "paramserver.monitor.doctor.checks.devices"),
    *("paramserver.shard.replication.replicator", "paramserver.shard.service"),
}
"""Modules that are slow to import, and that a script's driver and workers must start without."""


def test_a_script_starts_without_the_modules_that_it_does_not_need() -> None:
    command = [sys.executable, "-c", START_A_SCRIPT]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert not UNNEEDED_BY_SCRIPTS.intersection(done.stdout.split())


@pytest.mark.parametrize("name", SUBPACKAGES)
def test_public_names_resolve_and_no_module_hides_them(name: str) -> None:
    package = importlib.import_module(name)
    for public, module in exported_names(name).items():
        defined = getattr(importlib.import_module(module), public)
        assert getattr(package, public) is defined, public
    assert not hasattr(package, "no_such_name")


SYSTEM_SPECIFIC = {f"{module}.{name}" for module in MODULES for name in linux_names(module)} | {
    "sys.platform",
    "os.fsync",  # on macOS, it leaves the data in the drive's cache
}
LINUX_STRING = re.compile(r"/(proc|sys|dev/shm)(/|$)|\x00\w")
"""Matches a path that only Linux has, or the address of an abstract socket."""
SUSPECT_WORDS = {name.partition(".")[2] for name in SYSTEM_SPECIFIC} | {"prctl", "proc", "shm"}


def system_specific_uses(source: str) -> Iterator[str]:
    """Yield the names and strings in a module that belong into `operating_system`."""
    if SUSPECT_WORDS.isdisjoint(re.findall(r"\w+", source)) and not re.search(
        r"/sys|\\x?0", source
    ):
        return  # parsing all modules would take seconds
    for node in ast.walk(ast.parse(source)):
        names = []
        match node:
            case ast.Attribute(attr="prctl"):
                yield "prctl"
            case ast.Attribute(ast.Name(module), name):
                names = [f"{module}.{name}"]
            case ast.Call(
                ast.Name("getattr" | "hasattr"), [ast.Name(module), ast.Constant(name), *_]
            ):
                names = [f"{module}.{name}"]
            case ast.ImportFrom(module, aliases):
                names = [f"{module}.{alias.name}" for alias in aliases]
            case ast.Constant(str() | bytes() as value):
                if LINUX_STRING.match(
                    value.decode("latin-1") if isinstance(value, bytes) else value
                ):
                    yield repr(value)
        yield from SYSTEM_SPECIFIC.intersection(names)


def test_only_the_operating_system_modules_are_specific_to_linux() -> None:
    uses = {
        str(path.relative_to(ROOT)): found
        for package in ("kernels", "paramserver", "nodes")
        for path in (ROOT / package).rglob("*.py")
        if (found := list(system_specific_uses(path.read_text())))
    }
    assert uses.pop("kernels/paramserver_kernels/operating_system.py")
    assert uses.pop("paramserver/operating_system.py")
    assert uses == {}


@pytest.mark.parametrize(
    "source",
    [
        "os.sched_getaffinity(0)",
        "from os import memfd_create",
        "getattr(socket, 'SO_PEERCRED', 0)",
        "memory.madvise(mmap.MADV_HUGEPAGE)",
        "open(f'/proc/{pid}/stat')",
        r"sock.bind(b'\0name')",
        "ctypes.CDLL(None).prctl(1, 9)",
        "sys.platform == 'linux'",
    ],
)
def test_a_use_of_linux_is_found(source: str) -> None:
    assert len(list(system_specific_uses(source))) == 1


def test_the_version_has_one_source() -> None:
    settings = tomllib.loads((INSTALL_ROOT / "pyproject.toml").read_text())
    assert "version" not in settings["project"]
    assert settings["tool"]["hatch"]["version"]["path"] == "paramserver/__init__.py"
    chart = (INSTALL_ROOT / "deploy/chart/Chart.yaml").read_text().splitlines()
    assert {f"version: {__version__}", f"appVersion: {__version__}"} <= set(chart)
