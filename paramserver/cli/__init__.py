"""Cluster subcommands and shared command line support: options, console output and signals."""
