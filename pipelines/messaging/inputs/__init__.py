"""The input layer for message and request files: list them, detect their format, normalize and validate their rows."""
