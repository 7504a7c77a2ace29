"""Sends a script's project to its workers, and returns the files that the main worker writes.

    manifest     describes files by their blobs. Start reading there.
    store        converts between files and blobs
    messages     the requests of workers to the driver
    lost_saves   finds the files that a main worker was saving when it was lost
    cut_off      tells whether such a file is complete

On the driver:

    selection    decides which files belong to the project
    snapshot     stores these files at the start of a run
    service      serves the snapshot, and receives the main worker's files
    destination  puts those files into the user's directory, or diverts them

If the driver is on an SSH host:

    packs        groups blobs into larger ones, which are sent and cached instead
    stored       restores the project on that host, and records the returned files
    receiver     passes those files to `destination`, on the user's machine

On a worker:

    client       fetches and uploads blobs
    sources      imports the snapshot's modules in a worker that works in the user's directory
    copy         the working copy that the other workers of a host share
    outputs      finds and returns what the main worker has written in that copy
    logs         follows the logs that it keeps open, and continues those of its predecessors
    sharing      brings its files into the other hosts' copies at a barrier
"""
