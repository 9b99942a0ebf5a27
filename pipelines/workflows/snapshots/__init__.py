"""Load the existing rows of MySQL tables into a Canal feed.

`lake/feeds/formats/loads.py` explains why that needs no lock.
"""
