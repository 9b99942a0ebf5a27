"""Seeded simulations of long, unattended operation. `make soak` runs them all, and this runs one part:

    make soak ARGS="--only calendar"

__main__.py describes each part, and tests/combined and tests/databases describe their own.

- `calendar` has what the model test lacks: timers, transactions, many consumer groups, real SIGKILLs, and limits on the
  growth of CPU time, heap and files.
- `models` runs the random histories of delayed delivery, consumer groups and running consumers for 60 steps instead of 10.
- `sync` and `rounds` run the `sync` command on a fake RocketMQ cluster with a JSON topic and a Canal feed, and compare its
  tables with the sources. `sync` simulates 21 days, in which the feed's table counts as 20,000 times its size. `rounds` runs
  600 real rounds in one process, and compacts the log six times, whereas the product would wait for 500 rounds.
  sync_soak.py has the checks.
- `service` runs 600 cycles of the queue service, with an inbox, three groups and six SIGKILLs. Each group must consume or
  dead-letter every message.

The last three parts have the same limits. From the middle third of a run to the last, memory may grow by 10%, and CPU time
per round, threads and open files by 30%. Spark's pools that keep a thread for a minute after each query are not counted.
`--days` and `--rounds` change the length, but growth is not judged in a shorter run.
"""
