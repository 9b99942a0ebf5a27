"""Layer 3: queries, streams and filters over a store."""
