"""Inputs and outputs of the run's state machine: events, instructions and log entries."""
