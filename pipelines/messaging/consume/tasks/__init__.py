"""Call a listener in Spark tasks, or a DataFrame listener on the driver, one fetch batch at a time."""
