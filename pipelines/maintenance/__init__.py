"""Layer 5: retention, compaction, validation and recovery."""
