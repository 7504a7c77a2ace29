"""The driver of a run whose workers run a training script. It never imports the script."""
