"""What every table of the lake, or target, has: a definition, an owner, a position and a commit protocol."""
