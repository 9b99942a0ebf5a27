"""Load the existing rows of MySQL tables into a Canal feed. `lake/feeds/loads.py` explains why that needs no lock."""
