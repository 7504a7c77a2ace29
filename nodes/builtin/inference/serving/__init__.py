"""The HTTP prediction service of ``paramserver serve``."""
