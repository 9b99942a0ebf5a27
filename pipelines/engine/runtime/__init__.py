"""Everything needed to start Spark: bundled files, profiles, jars and the session."""
