"""What the CLI and the Python API share when they run an operation: context, settings, errors and history."""
