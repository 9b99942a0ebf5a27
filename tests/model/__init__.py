"""A whole deployment in plain Python, with which tests/combined compares real stores. It imports nothing of the product.

The deployment has a master with its slave and backup, two brokers, an append and an upsert target, a database with a Canal
feed, and a lake in which `sync` keeps a Debezium feed and a table with an inferred schema. operations/__init__.py says how
to add an operation.
"""
