"""Examples that are arrays of numbers: in memory, in NumPy or IDX files, or built in.

Start with `source.ArraySource`. `npz`, `mnist` and `bundled` load and validate the arrays, and
`assemble` splits, scales and writes them. `saving` writes arrays from memory to an .npz file.

The file formats themselves are parsed in `readers`. This package never imports Arrow.
"""
