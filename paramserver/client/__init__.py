"""The client library: pull weights from, and push gradients to, the tables of a cluster."""
