"""Runs peers on machines that have only an SSH server and Python.

A run logs in to each host twice. The first login installs the packages, and finds out what the run
needs to plan its peers. The second starts the daemon that runs them; see `paramserver.remote.daemon`.
It cannot be the same login, because only then is it known whether ``ssh`` must forward a port, and
which one. Start reading at `agent`, which lists the messages, and then read `survey`.

On the user's machine:

    survey        the first login: prepares all hosts, and describes them
    connection    runs the agent through ``ssh``, and exchanges messages with it
    options       combines the user's SSH configuration with the run's options
    failures      explains why ``ssh`` has exited
    requirements  finds the packages that the hosts must install
    project       reads what the script's project declares
    wheel         packs the driver's own copy of paramserver

On a host, with only the standard library:

    agent         answers the command's requests, and ends its processes when the command is gone
    daemonize     starts and ends a run's daemon
    probes        tests the connections to the other hosts
    installer     builds an environment with uv or pip
    cache         keeps the environments, and deletes old ones
"""
