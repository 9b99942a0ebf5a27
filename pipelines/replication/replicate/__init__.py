"""Copy a master's log to a slave, and promote a slave."""
