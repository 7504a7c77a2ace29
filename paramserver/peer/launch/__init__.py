"""Starts the peers of a run, restarts those that die, and makes sure that none outlives its driver.

This package does not decide which peers a run needs or which options they get: `nodes.run.peers`
does. Start reading at `launcher`, which defines the interface, and then read `supervisor`.

    launcher    the `Launcher` interface, and the descriptions of a job and of a peer's status
    supervisor  polls a launcher, restarts peers, and reports queues and errors
    managers/   one launcher each for this machine, SSH, Ray, Spark, Slurm and Kubernetes
    bootstrap   the address and the secret that a new peer needs to join
    children    starts and stops a child process
    lifeline    the child's side of the pipe that makes it exit with its parent
    guardian    runs a cleanup command even if this process is killed
    logs        finds progress and error messages in a peer's output
    foreground  runs one worker per device as if they were a single process
    local_runs  lets the user's other commands find a run on this machine
"""
