"""The worker of a run: request work, pull weights, compute, push, report."""
