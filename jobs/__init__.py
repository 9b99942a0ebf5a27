"""The commands of the CLI. Those that operate on a store are also spark-submit applications."""
