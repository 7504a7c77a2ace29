"""The public name of a custom task's worker. The worker itself is `paramserver.worker`."""
