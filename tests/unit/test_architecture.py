"""The rules of the architecture that lazy imports hide from the import contracts."""

from __future__ import annotations

import importlib
import subprocess
import sys

import pytest

from paramserver.base.exports import exported_names
from paramserver.base.package_names import INSTALL_ROOT

SANS_IO = (
    "paramserver.errors",
    "paramserver.config",
    "paramserver.rpc.wire",
    "paramserver.base.arrays",
    "paramserver.base.clock",
    "paramserver.base.histogram",
    "paramserver.base.identity",
    "paramserver.base.spans",
    "paramserver.base.timing",
    "paramserver.base.wording",
    "paramserver.cluster.chain",
    "paramserver.cluster.map",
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
    "paramserver.shard.dense.update_ops",
    "paramserver.shard.pinning",
    "paramserver.shard.jobs",
    "paramserver.shard.memory",
    "paramserver.shard.reducer.chunks",
    "paramserver.shard.replication.rows",
    "paramserver.shard.rounds",
    "paramserver.shard.rows.requests",
    "paramserver.shard.slice",
    "paramserver.shard.loading",
    "paramserver.shard.store",
    "paramserver.shard.table",
    "paramserver.scheduler.machine.handlers",
    "paramserver.scheduler.replicated.replicated_run",
    "paramserver.scheduler.machine.report",
    "paramserver.checkpoint.manifest",
    "paramserver.monitor.health.assessment",
    "paramserver.monitor.health.row_usage",
    "paramserver.monitor.planning",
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


@pytest.mark.parametrize("name", SUBPACKAGES)
def test_public_names_resolve_and_no_module_hides_them(name: str) -> None:
    package = importlib.import_module(name)
    for public, module in exported_names(name).items():
        defined = getattr(importlib.import_module(module), public)
        assert getattr(package, public) is defined, public
    assert not hasattr(package, "no_such_name")
