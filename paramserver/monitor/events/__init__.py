"""The event stream of a run (`stream`), and the sinks that render it."""
