"""Examples that are arrays of numbers: in memory, in NumPy or IDX files, or built in.

Start with `source.ArraySource`. This package never imports Arrow.
"""
