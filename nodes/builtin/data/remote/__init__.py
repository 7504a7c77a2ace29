"""Moves data between this machine and object stores or shared directories.

`mirror` copies a source from an object store into the data cache, so that readers see only local files.
`run_files` downloads a single file of a run, such as its model. `shared_cache` publishes prepared
blocks, so that workers need not fetch them from the driver.

The client for object stores is in `paramserver.checkpoint.storage`. Start with `mirror.Mirror`.
"""
