"""Put changes in the order in which the database made them. Each format has a folder with all of its rules."""
