"""The `run_cycle` operation, which runs the whole queue: once, or as a service with its consumer groups."""
