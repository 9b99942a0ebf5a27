"""Topics as Structured Streaming sources."""
