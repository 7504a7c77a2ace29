"""Data readers, one module per file format."""
