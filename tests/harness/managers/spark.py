"""Spark's ``local-cluster`` mode: a master, workers and real executor processes per application."""

from __future__ import annotations

import contextlib
import importlib.util
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.harness.managers.sandbox import Sandbox, open_sandbox

MASTER = "local-cluster[2,1,1024]"
EXECUTOR = "org.apache.spark.executor.CoarseGrainedExecutorBackend"
FAST_START = (
    "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData "
    "-XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote"
)
DEFAULTS = {
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
    "spark.sql.shuffle.partitions": "2",
    "spark.executor.memory": "512m",
}


@dataclass(frozen=True)
class Spark:
    """A `Manager` whose submitters each start their own cluster."""

    sandbox: Sandbox
    environment: dict[str, str]
    options: tuple[str, ...] = ("--on", "spark", "--set", f"launch.spark.master={MASTER}")

    def kill_node(self, peer: psutil.Process) -> None:
        """Kill a peer's executor with everything that it runs; the master starts another."""
        executor = executor_of(peer)
        for process in [*reversed(executor.children(recursive=True)), executor]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def leftovers(self) -> list[str]:
        """Return the JVMs and the Python workers."""
        lines = (" ".join(words) for words in self.sandbox.processes().values())
        return [line[-200:] for line in lines if "org.apache.spark" in line or "-m pyspark" in line]


def executor_of(peer: psutil.Process) -> psutil.Process:
    """Return the JVM that runs a peer's task."""
    return next(parent for parent in peer.parents() if EXECUTOR in parent.cmdline())


@contextlib.contextmanager
def open_spark(directory: Path) -> Iterator[Spark]:
    """Yield a sandbox in which Spark writes only to ``directory``."""
    package = importlib.util.find_spec("pyspark")
    if package is None or package.origin is None or shutil.which("java") is None:
        pytest.skip("NO SPARK: that needs pyspark and Java")
    home = directory / "home"  # executors run in its subdirectory "work"
    (home / "conf").mkdir(parents=True)
    for name in ("bin", "jars", "python"):
        (home / name).symlink_to(Path(package.origin).parent / name)
    (home / "RELEASE").touch()
    lines = (f"{key} {value}\n" for key, value in DEFAULTS.items())
    (home / "conf/spark-defaults.conf").write_text("".join(lines))
    environment = {
        "SPARK_HOME": str(home),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_LOCAL_HOSTNAME": "localhost",
        "SPARK_LOCAL_DIRS": str(directory),
        "SPARK_SCALA_VERSION": "2.13",
        "PYSPARK_PYTHON": sys.executable,
        "JAVA_TOOL_OPTIONS": f"{FAST_START} -Djava.io.tmpdir={directory}",
    }
    with open_sandbox() as sandbox:
        yield Spark(sandbox, environment)
