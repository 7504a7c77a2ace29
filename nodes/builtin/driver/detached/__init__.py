"""Lets the run of a recipe outlive the process that submitted it.

The storage of such runs and the choice of their drivers do not depend on the model, and are in
`paramserver.remote.detached`. Start reading at `submitting`.

    submitting   copies a recipe and its prepared data to the cluster
    __main__     the driver process that a shard starts for a stored run
    successor    the session of a driver that takes a run over
"""
