"""The commands that operate a cluster, and the support code that all commands share.

The commands that need models or recipes, and the tree of all commands, are in `nodes.cli`.

- `commands` loads a command on first use. Start reading there.
- `options` defines the shared options, and turns them into configuration.
- `console` handles errors, exit codes and logging, and `signals` handles Ctrl-C and SIGTERM.
- `operate` connects to the cluster that a command's options select.
- `start`, `status`, `tables`, `drain` and `doctor` each implement the command of that name.
- `run_peer` runs a peer in the foreground, for ``start`` and ``worker``.
"""
