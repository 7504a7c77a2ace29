"""Real cluster engines for tests, each in a sandbox without a network."""
