"""Compare the tables of change feeds with MySQL. `comparison.py` explains why that needs no lock."""
