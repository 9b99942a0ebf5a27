"""Keep a table for every topic of a running cluster, by combining archive, materialize and maintain."""
