"""Configuration: the schema, loading from files and the environment, addresses and secrets."""
