"""Reads tabular data from files and data frames as Arrow batches. Importing a module loads Arrow.

Start with `source.TabularData`. Its rows come from `files` or `frames`, in parts that implement
`parts.PartReader`, and `formats` has such a reader for each file format. `parsing` stores the batches
in a `spool`, after `nested` and `columns` have simplified their types. `cells` defines how numbers and
dates are spelled, and `separators` finds their decimal mark.
`spark`, `ray_data` and `streams` read data that arrives as a stream, and `database`
connects to DuckDB.

Readers yield text or the types that a format stores. `pipeline.inference` decides what the text means.
"""
