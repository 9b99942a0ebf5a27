"""Versioned reads of a store's tables, and conflict-checked commits to them."""
