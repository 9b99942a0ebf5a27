"""Read message and request files into DataFrames."""
