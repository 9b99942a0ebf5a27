"""The values that all steps share: events, statements, table plans, problems and the stored state."""
