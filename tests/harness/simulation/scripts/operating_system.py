"""Redirects what the product asks of the operating system to the simulated processes and hosts."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from nodes.frameworks.member.layout import layout_of
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.scripts.script import export_model
from tests.harness.simulation.scripts.threads import allocate_waiter
from tests.harness.simulation.scripts.worker import current_worker

WORKER = "nodes.frameworks.worker"


def _ignore(*_: object, **__: object) -> None:
    pass


@contextlib.contextmanager
def simulated_system(loop: SimulatedLoop, directory: Path) -> Iterator[None]:
    """Install the substitutes. They must outlast every task, or a worker could end this process.

    Args:
        loop: The simulation's event loop.
        directory: Holds the disk of each host. The current directory becomes the user's project.
    """
    real_access = os.access
    project = directory.resolve() / "project"
    project.mkdir()

    def access(path: str | Path, mode: int, **options: Any) -> bool:
        worker = current_worker.get(None)
        return (worker is None or worker.sees(Path(path))) and real_access(path, mode, **options)

    def temporary_directory() -> str:
        worker = current_worker.get(None)
        return str(directory if worker is None else worker.launched.disk)

    own = current_worker.get
    substitutes = {
        "threading._allocate_lock": allocate_waiter,
        "os.access": access,
        "os.chdir": _ignore,
        "os.register_at_fork": _ignore,
        "tempfile.gettempdir": temporary_directory,
        f"{WORKER}.cluster_group.flush_open_files": _ignore,
        f"{WORKER}.peer.Peer": lambda *args, **options: own().create_peer(*args, **options),
        f"{WORKER}.peer.run_loop": lambda main: own().run_loop(main),
        f"{WORKER}.peer.exit_within": lambda *args: own().exit_within(*args),
        f"{WORKER}.process.exit_within": lambda *args: own().exit_within(*args),
        f"{WORKER}.process.exit_by_signal": lambda number: own().exit_by_signal(number),
        f"{WORKER}.process.atexit": SimpleNamespace(register=_ignore),
        f"{WORKER}.parent.TcpNetwork": lambda identity, *_: own().launched.network(identity),
        f"{WORKER}.project.sys": SimpleNamespace(path=[]),
        f"{WORKER}.project.copy_location": SimpleNamespace(),
        f"{WORKER}.restart.child_processes": set,
        f"{WORKER}.restart.Restarter.restart": lambda *_: own().execute_again(),
        "nodes.frameworks.project.copy.files_being_written": set,
        # The script gives each version of a file another modification time.
        "nodes.frameworks.project.outputs.wait_for_tick": _ignore,
        "nodes.frameworks.project.snapshot.wait_for_tick": _ignore,
        "nodes.frameworks.project.outputs.time": SimpleNamespace(thread_time=loop.time),
        "nodes.frameworks.task.export_model": export_model,
        "paramserver.files.cache.MIN_FREE_BYTES": 0,
        "nodes.run.driver.session.nonblocking_echo": contextlib.nullcontext,
        # The simulated links are fast. These figures make the chunks change between collectives.
        "nodes.frameworks.member.collective.bytes_in_flight": lambda _: loop.random.choice(
            (0, 0, 256, 1024)
        ),
        "paramserver.launch.supervisor.time": SimpleNamespace(monotonic=loop.time),
    }
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(project))
        stack.enter_context(mock.patch.dict(os.environ, PYTHONHASHSEED="0"))
        for name, substitute in substitutes.items():
            stack.enter_context(mock.patch(name, substitute))
        layout_of.cache_clear()  # it depends on the scenario's limits
        stack.callback(layout_of.cache_clear)
        yield
