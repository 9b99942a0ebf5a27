"""One test per use of a private Spark, Delta or py4j API. They run first, because a failure here explains many others."""
