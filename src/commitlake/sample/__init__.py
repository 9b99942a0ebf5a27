"""The sample data and the application code of `commitlake demo`."""
