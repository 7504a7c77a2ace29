"""Adapters for the libraries that own a script's training loop.

Each adapter drives the loops of `nodes.frameworks.torch` from the library's extension points. It is
the only code that imports its library, and has an extra of the same name.

- `transformers` implements `paramserver.transformers`, for Hugging Face's ``Trainer``.
- `accelerate` implements `paramserver.accelerate`.
- `lightning` implements `paramserver.lightning`.
- `run` has `AdapterRun`, through which they drive those loops.
- `checks` has the warning and the refusals that they share.
- `decisions` makes all workers follow the main worker's control flags and callbacks.
- `tallies` gives all workers what a microbatch has added to lists and counters.
- `files` writes their output files, so that none is skipped or half written.
"""
