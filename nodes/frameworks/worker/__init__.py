"""A worker that executes the user's script: its process, its peer and its `Group`.

The script keeps the main thread, and the peer runs in a background thread. Nothing here depends on a
framework. Adding the workers' gradients is the job of `nodes.frameworks.member`.

- `process` executes the script, and handles signals, forks and the exit. Start reading there.
- `cluster_group` passes the script's calls to the member on the peer's thread.
- `peer` runs the peer, and reports to the driver through `link`.
- `states` serves, fetches and uploads state files, and `routes` chooses the peer to fetch from.
- `membership` finds the cluster, and `restart` executes the process again.
- `project` gives the script the project's snapshot, and `parent` returns its files after its exit.
- `setup` gives all workers the same seeds, lets one worker per host prepare data first, and notices a
  script that trains without joining.
- `open_files` and `erasures` tell whether a restart would damage the script's files.
- `torchrun` refuses that launcher's ranks, and explains the failure of a script that expects it.
- `identity` hashes the user's code and arguments, which must be those of the run.
- `stalls` recognizes a compilation, and ends a process whose script never releases the GIL.
- `output` records what the script prints.
"""

from nodes.frameworks.worker.setup import current_group, host_first

__all__ = ["current_group", "host_first"]
