"""Layer 1: Spark sessions, jars, user code and all private Spark and Delta APIs."""
