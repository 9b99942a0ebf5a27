"""Turn a table's plan into typed rows, merge them with its stored rows, and commit the result."""
