"""Real Trino reads every kind of table by name, also with deletion vectors and after an erasure.

Refreshes must continue after Trino's OPTIMIZE, VACUUM and DELETE, and repair what those do to marked files.

`make test-trino` runs these tests with a real broker, MySQL and Canal. Its first run downloads Trino 476, which is 800 MB.
tests/lake/test_catalog.py needs no Trino: it tests names, collisions and an outage with a Hive metastore that runs from
PySpark's jars.
"""
