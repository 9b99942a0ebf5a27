"""SQL views over a store's tables, shared by the CLI, the Python API and registered catalogs."""
