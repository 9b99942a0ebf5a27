"""The Python API: operations of `commitlake.pipelines` as methods. Import its classes from `commitlake`."""
