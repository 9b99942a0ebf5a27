"""Store metrics in the OpenMetrics format, and Prometheus alert rules for them."""
