"""Unique topics, which accept each unique key once within a window. `rule.py` states what that means."""
