"""The typed event stream of a run, and its sinks."""
