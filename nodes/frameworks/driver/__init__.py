"""The driver of a run whose workers execute a training script.

The driver never imports the script or its framework. It learns what the script trains from the workers'
reports. Starting the cluster and driving the run are inherited from `nodes.run.driver.session`.

- `session` leads a run from the start of its workers to the end of the script. Start reading there.
- `successor` is that session on an SSH host, for a script that was submitted there.
- `service` answers the workers' reports, and waits for the workers before and after training.
- `states` receives the script's state from the main worker, and serves it to joining workers.
- `project` takes the snapshot of the user's files.
- `roster` tracks the state of each worker, and decides whose output is shown. It does no I/O.
- `stalls` restarts the workers that make no progress. It does no I/O either.
"""
