"""Before its calls, a group leaves out the messages that are cancelled, too old or replaced, and records them in `skips`."""
