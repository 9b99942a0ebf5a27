"""Read from MySQL: the connection, the descriptions of its tables, and their rows by key range."""
