"""The only package that uses private APIs of Spark, Delta Lake and py4j."""
