"""The HTTP prediction service of ``paramserver predict --listen``."""
