"""The shard's part of DiLoCo, which collects the workers' pushes into rounds and applies their mean.

The workers' local steps are in `paramserver.training.worker.diloco`, and the replication of a round
is in `paramserver.shard.replication.replay`. Start reading at `state`.

    state        adds pushes to a round, decides when the round closes, and applies it
    outer_step   the arithmetic of the outer optimizer, which primaries and backups share
"""
