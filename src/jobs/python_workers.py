"""Version 0.1 import path. New code uses `commitlake.pipelines.engine.spark_internals.python_workers`."""

from commitlake.pipelines.engine.spark_internals.python_workers import main

if __name__ == "__main__":
    main()
