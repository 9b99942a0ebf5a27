"""Follow each table's name, columns and key through ordered events. Nothing here uses Spark."""
