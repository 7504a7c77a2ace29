"""One process of a cluster: startup, request routing, joining and graceful shutdown."""
