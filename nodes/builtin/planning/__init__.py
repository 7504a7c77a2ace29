"""Implements `paramserver plan`, which predicts the fastest way to train a recipe on a cluster.

The cost model that makes each prediction is in `paramserver.monitor.planning`. This package feeds it
with a recipe's measurements, and compares its predictions. Start reading at `choice`.

    variants  lists the modes and codecs that a recipe can use
    measure   times the parts of a step on this machine
    choice    predicts each variant on each cluster size, and chooses the best
    report    formats the plan as text and as JSON
    units     parses and formats bandwidths and durations
"""
