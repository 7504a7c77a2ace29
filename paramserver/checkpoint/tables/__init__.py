"""Durable tables: shards checkpoint their slices to ``cluster.storage``, and restore them from it.

`docs/concepts/durability.md` describes the protocol.
"""
