"""Entry points of the ``paramserver`` (also ``python -m paramserver``) and ``node`` commands.

The subcommands are registered in `nodes.cli.main`, because they use all three packages. The entry
points live here so that they can verify, before importing ``nodes``, that no other package shadows
it.
"""

import contextlib
import gc
import importlib
import signal
import sys

from paramserver.errors import NotReady

CLI_MODULE = "nodes.cli.main"


def main() -> None:
    """Run ``paramserver``."""
    _run("paramserver")


def node() -> None:
    """Run ``node``, which is the same command as ``paramserver worker``."""
    _run("node")


def _run(program: str) -> None:
    """Run a command-line program. During the slow imports, Ctrl-C exits without a traceback."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    gc.disable()  # imports leave no garbage; `Command.load` enables it again after the last ones
    names = importlib.import_module("paramserver.base.package_names")  # slow, so after signal()
    try:
        names.check_nodes_package()
    except NotReady as error:
        with contextlib.suppress(OSError):
            print(f"{program}: {error}", file=sys.stderr, flush=True)
        raise SystemExit(error.exit_code) from None
    importlib.import_module(CLI_MODULE).main(program)


if __name__ == "__main__":
    main()
