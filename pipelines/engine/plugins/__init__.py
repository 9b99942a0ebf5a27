"""Load user code: listeners, checkers, selectors, filters and hooks."""
