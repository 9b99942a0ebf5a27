"""A group's topics and filters: store them, check them, and apply them to messages."""
