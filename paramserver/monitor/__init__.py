"""What operators see: status, health, progress, diagnostics and the cost model."""
