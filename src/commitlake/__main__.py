"""Run the CLI as `python -m commitlake`."""

from commitlake.jobs.launch.cli import main

if __name__ == "__main__":
    main()
