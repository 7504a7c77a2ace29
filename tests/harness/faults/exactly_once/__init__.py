"""Checks that each push is applied exactly once while shards fail and links lose messages.

marks        encodes each push in the weights, so that its applications can be counted
tables       a dense or a sparse table of these marks
links        client connections that lose requests and replies
readers      clients that pull concurrently and detect rolled-back pushes
partitions   one-way network partitions between peers
fail_points  points on the push path at which a shard can be made to crash
rotation     rotates the cluster's secret meanwhile
shards       shard processes that can be killed, frozen and restarted
cluster      a cluster of those shards, with waits for its recovery
trial        runs the test, and compares the weights with the acknowledgments
"""
