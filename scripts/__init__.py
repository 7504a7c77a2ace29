"""Development scripts. The Python code here and in tests/ must not import each other."""
