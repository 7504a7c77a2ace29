"""Submits, drives and follows detached runs, of recipes and of scripts.

Start reading at `inputs` for the driver's side, and at `watcher` for the user's side.

    inputs         what the submitter hands over, and how a driver reads it
    process        the driver's process
    successor      the session of a driver that takes a run over
    output         how a driver stores what a terminal would show, and how that is read
    handle         what a command needs to know of a detached run, wherever it lives
    watcher        follows a run, with one task for each kind of file
    watch_machine  decides what the watcher waits for
    downloading    keeps the local directory equal to the stored run
    checkpoints    copies the newest checkpoint into that directory
    origin         the run's command and settings, which are never taken from a host
    marker         tells a copy, which may be overwritten, from the user's own work
    ssh/           hands a run to its SSH hosts, and reaches it there
"""
