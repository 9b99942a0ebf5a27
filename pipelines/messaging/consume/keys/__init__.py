"""Let the keys of a group with `fair_by` take turns.

`backlog.py` decides which messages of a queue are read next, `survey.py` finds them in the log, and `turns.py` orders their
calls. docs/reference/consuming.md describes the result.
"""
