"""Layer 8: job history, reports, metrics and health checks."""
