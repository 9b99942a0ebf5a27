"""The rules and records by which `skipper.py` leaves out the messages that are cancelled, too old or replaced."""
