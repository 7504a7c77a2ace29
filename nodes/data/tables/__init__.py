"""Tabular data: column parsing, missing values, and encoding as features and labels."""
