"""Back up a store, and remove damaged appends and files from its log."""
