"""Deliver delayed, timed and unacknowledged POP messages when they are due."""
