"""Keep one Delta table per source table of a Canal or Debezium change feed."""
