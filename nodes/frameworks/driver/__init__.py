"""The driver of a run whose workers are copies of a training script. It never imports the script."""
