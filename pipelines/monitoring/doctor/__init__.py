"""Read-only health checks of the machine, the Spark session and a store, for the `doctor` command."""
