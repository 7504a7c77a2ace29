"""Adapters for the libraries that own a script's training loop.

Each adapter drives the loops of `nodes.frameworks.torch` from the library's extension points. It is
the only module that imports its library, and has an extra of the same name.

- `transformers` implements `paramserver.transformers`, for Hugging Face's ``Trainer``.
- `accelerate` implements `paramserver.accelerate`.
- `lightning` implements `paramserver.lightning`. `lightning_fit` has its loops and its step, and
  `lightning_logs` combines what the microbatches log.
- `checks` has the warning and the refusals that they share.
- `attributes` keeps the attributes of a trainer and its callbacks alike in all workers.
- `files` writes their output files, so that none is skipped or half written.
"""
