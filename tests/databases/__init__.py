"""Check change feeds against the databases that they come from.

A seeded generator does what database teams do on real MySQL and PostgreSQL servers: transactions, ALTERs, table swaps,
snapshots, restarts and a failover. Real Canal and Debezium listen, and a recording keeps their messages under each routing,
with the database's final rows. A replay stores the messages on fake brokers, runs `sync` in rounds that end at random
places, and then rebuilds. With an odd seed, one broker stops for two rounds while it still has unread messages, and the
producer moves its keys to the other.

Each table must equal the database and be `ok`. Only if the messages cannot show its contents may it be reported instead.
work.py and doubts.py decide this from the work and the messages, never from the product's behaviour.

    make soak ARGS="--only databases --seed 7"
    .venv/bin/python -m tests.databases show mysql-1.canal:by-table
    .venv/bin/python -m tests.databases replay mysql-1.canal:by-table:1

The first command runs live, and saves a recording that fails in tests/data/databases. The slow tests replay that directory
without servers, and the probes share one store. The other commands print a recording's messages, and a verdict per table.
To see what the tools send for one statement, add a scenario to probes.py and use the `record` command.

The soak also runs `verify` on Canal's tables and the live MySQL. It must raise no false alarm while the seed's work happens
between its reads, prove exactly the equal tables afterwards, and find exactly the keys that Canal misses when its position
is reset. To run only that part:

    .venv/bin/python -m tests.databases verify 7

These tests use live servers too:

- test_snapshots.py: Loaded values equal Canal's, and a table converges through writes, a kill and schema changes.
- test_mysql_access.py: Reads return every type's values exactly, whatever MySQL's defaults.
- test_source_risks.py: A table that MySQL's settings or Canal can damage is equal or reported.
- test_verify.py: `verify` finds exactly the rows that differ, and `sync` heals a table under writes.
- test_guide.py: The example in docs/change-feeds.md prints what the page shows.
- test_gateway.py: The recipe in docs/gateway.md works with Canal's parser and producer.

tests/workflows/snapshots, tests/workflows/verify and tests/lake/feeds/test_loads.py need no database.
"""
