"""The read-only message browser, served by `commitlake ui`."""
