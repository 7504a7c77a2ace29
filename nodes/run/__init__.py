"""What runs of built-in models and runs of scripts share."""
