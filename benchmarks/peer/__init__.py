"""The workloads and the two sides of benchmarks/paimon.py."""
