"""Layer 7: slaves and failover."""
