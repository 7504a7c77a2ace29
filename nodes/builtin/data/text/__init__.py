"""Text datasets for character-level language modeling."""
