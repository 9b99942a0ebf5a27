"""Put messages from files, Delta tables and DataFrames."""
