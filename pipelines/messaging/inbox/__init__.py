"""The inbox: a directory in which applications leave messages without Spark, and from which a cycle puts them."""
