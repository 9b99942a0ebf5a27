"""The report's sections and rendering. Spark computes the aggregates and the browser draws the charts."""
