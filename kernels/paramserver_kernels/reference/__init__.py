"""The engine that computes in numpy; every kernel is compared with it."""
