"""A worker that runs the user's script: its process, its peer and its training loop."""
