"""Create a store and change its settings."""
