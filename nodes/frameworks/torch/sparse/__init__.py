"""PyTorch embeddings whose rows are in sparse tables on the shards.

- `embedding` has the modules that a script uses. Start reading there.
- `row_sources` supplies a module's rows, and takes their gradients.
- `tables` connects the modules to the sparse tables of the run.
"""
