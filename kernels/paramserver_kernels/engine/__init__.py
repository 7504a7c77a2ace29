"""The device-independent `Engine` interface and its argument types; depends on NumPy only."""
