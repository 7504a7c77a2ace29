"""Message definitions, one module per service."""
