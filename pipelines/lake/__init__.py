"""Layer 4: plain, typed Delta tables that are derived from topics and change feeds."""
