"""Read-only message search in the browser, served by `report --watch`."""
