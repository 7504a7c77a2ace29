"""The contract of an engine: its interface and the values that it takes."""
