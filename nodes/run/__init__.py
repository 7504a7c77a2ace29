"""The parts of a run that built-in models and scripts share. It knows no model and no framework.

`nodes.builtin.driver` builds the run of a recipe on this package, and `nodes.frameworks.driver` builds
the run of a script. Start reading at `settings`, and then read `session`.

    settings        the configuration keys that every run has
    session         takes a run from its settings to its result
    session_thread  runs a session on a background thread, for the Python API
    peers           plans the commands of the peers that a run starts
    launched        trains on peers that the run has started
    joined          trains on an existing cluster
    resume          restores the settings from a checkpoint, and checks what the user has changed
    options         converts between command-line options and settings
    remote_output   keeps a run's directory in an object store
    locations       the names of a run's input files, and the parsing of paths
    advice          tells the user where the time went
    progress_bar    shows the progress of a slow stage outside training
    sampling        deterministic shuffling and sampling
"""
