"""Run context, SQL settings, error handling and history, shared by the CLI and the Python API."""
