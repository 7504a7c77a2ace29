"""The shard: stores slices of tables, applies updates to them, and serves pulls and pushes."""
