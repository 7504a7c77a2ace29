"""The user's side of a run that lives on its SSH hosts; `paramserver.remote.daemon` is their side.

submitting  decides where the driver runs, and hands the run to that host. Start reading there.
record      what the user's machine remembers of the run
connection  the `DetachedRun` through which every command reaches it
membership  adds and removes hosts
ending      stops and deletes it without the help of its daemons
"""
