"""Tabular data from files, data frames and SQL, as Arrow batches. Importing a module loads Arrow."""
