"""Topic and consumer group configuration, and their permissions."""
