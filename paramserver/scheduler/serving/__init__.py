"""The scheduler's network service: turns requests into events and executes instructions."""
