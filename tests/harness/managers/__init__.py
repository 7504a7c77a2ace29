"""Real cluster managers for tests, each in a sandbox without a network."""
