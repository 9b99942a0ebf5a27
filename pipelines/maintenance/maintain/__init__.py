"""The `maintain` operation: retention, compaction, checkpoints and vacuum."""
