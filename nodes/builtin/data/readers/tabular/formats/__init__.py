"""One reader for each file format of tabular data."""
