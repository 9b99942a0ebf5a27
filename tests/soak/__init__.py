"""A seeded simulation of months of unattended operation. Run it with `make soak`."""
