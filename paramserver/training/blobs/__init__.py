"""Delivers a run's blobs, immutable files named by content hash, from its driver to its workers.

server   on the driver: serves the blobs of its run, and nothing else
client   on a worker: downloads and verifies them
relay    on the scheduler's peer: connects the two if the driver accepts no connections
"""
