"""What `bench slowlink` measures."""

RATE, RTT = 100e6, 0.05
"""The slow link: bits per second each way, and seconds per round trip."""
