"""The driver's side of training a recipe, for the commands and for the Python API.

Gradients are computed in `nodes.builtin.learning`. Starting or joining a cluster is the same for
scripts, and is done in `nodes.run.driver`. Start reading at `session`, and then read `task`.

    session        loads the data, plans the run, and drives it
    task           translates a recipe into the run specification that the cluster executes
    peer_count     chooses how many local peers pay for a model
    resume         checks that a checkpoint matches the recipe and the data
    continuation   decides which optimizer state a warm start keeps
    sanity_checks  warns of suspicious data, and suggests a learning rate after divergence
    best_weights   restores the weights of the best validation
    detached/      runs whose driver is hosted by the cluster
"""
