"""The part of a driver that recipes and scripts share: it gets a cluster, and starts or resumes a run.

`nodes.builtin.driver` and `nodes.frameworks.driver` extend its session with what to train. Once the
cluster is ready, `paramserver.training.driver` submits and follows the run. Start reading at `session`.

    session         takes a run from its settings to its result
    session_thread  runs a session on a background thread, for the Python API
    peers           plans the commands of the peers that a run starts
    hosts           places those peers on the hosts of ``--on ssh``
    launched        trains on peers that the run has started
    joined          trains on an existing cluster
    resume          restores the settings from a checkpoint, and checks what the user has changed
    auto_resume     decides whether ``--resume auto`` starts a run, resumes it, or finds it finished
    remote_output   keeps a run's directory in an object store
"""
