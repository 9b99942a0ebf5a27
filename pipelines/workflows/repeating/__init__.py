"""Keep an operation running in one session, as `--every` and `commitlake.Runner` do."""
