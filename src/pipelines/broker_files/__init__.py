"""Version 0.1 import paths."""
