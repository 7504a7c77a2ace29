"""The worker side of the built-in models: gradients, local steps and evaluation on a device."""
