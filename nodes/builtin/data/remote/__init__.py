"""Data on other machines: object stores as sources, and the shared cache of prepared blocks."""
