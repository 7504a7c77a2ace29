"""Starts and supervises local peers as child processes that exit with their launcher."""
