"""Store administration: creation, settings, catalog registration, backup, compaction and log repair."""
