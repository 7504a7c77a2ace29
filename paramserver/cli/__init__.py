"""The commands that operate a cluster, and the support code that all commands share.

The commands that need models or recipes, and the tree of all commands, are in `nodes.cli`.

- `commands` loads a command on first use. Start reading there.
- `options` defines the shared options, and turns them into configuration.
- `console` handles errors, exit codes and logging, and `signals` handles Ctrl-C and SIGTERM.
- `operate` connects to the cluster that a command's options select.
- `start`, `status`, `tables`, `storage` and `drain` each implement the command of that name.
- `run_peer` runs a peer in the foreground, for ``start`` and ``worker``.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.cli.commands import Command, CommandGroup, add_version_option, importing
    from paramserver.cli.console import (
        call_at_exit,
        confirm_deletion,
        print_result,
        run_app,
        start_logging,
    )
    from paramserver.cli.operate import (
        ClusterTarget,
        connect_operator,
        resolve_cluster,
        run_operator,
    )
    from paramserver.cli.options import (
        ClusterOptions,
        ConfigFile,
        Insecure,
        Join,
        Json,
        Lifeline,
        PeerOptions,
        Secret,
        Sets,
        ZooKeeper,
        check_single_cluster,
        cluster_option,
        listener_flags,
        load_peer,
        name_listen_in_errors,
        panel_option,
        without_zookeeper,
    )
    from paramserver.cli.run_peer import behind_tunnel, reachable_from_cluster, run_in_foreground
    from paramserver.cli.signals import (
        Interrupted,
        SignalDebouncer,
        Signals,
        exit_by_signal,
        interruptible,
    )
else:
    __getattr__ = lazy_exports(__name__)
