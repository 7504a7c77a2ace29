"""The subcommands of ``paramserver runs``.

Start with `selection`, which turns the argument RUN and the cluster options into one run. `listing`
lists runs, `control` changes a run in progress, and `files` follows, copies, exports and deletes
runs.
"""
