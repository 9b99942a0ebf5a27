"""Parse the messages of each format, including MySQL's statements and types."""
