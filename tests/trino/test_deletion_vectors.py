"""Real Trino maintains and reads a table with deletion vectors. The table comes from the checkout, without a database."""

import pytest

from commitlake.pipelines.lake.targets.deletion_vectors import VECTORS_PROPERTY
from commitlake.pipelines.maintenance.maintain.targets import maintain_targets
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.table_commit import set_properties
from tests.lake.marking import expected_rows, marked_table, set_statuses
from tests.s3.conftest import bucket, s3  # noqa: F401
from tests.trino.server import trino


@pytest.fixture
def sql(tmp_path, s3):  # noqa: F811
    with trino(tmp_path / "trino", None, s3) as run:
        run("CREATE SCHEMA lake")
        yield run


def test_table_keeps_its_rows_through_trinos_maintenance(sql, harness, bucket):  # noqa: F811
    orders, statuses = marked_table(harness(), f"s3a://{bucket}/orders"), {}
    spark = orders.store.spark
    sql(f"CALL system.register_table('lake', 'orders', '{orders.to}')")

    def refresh(changes, **options):
        statuses.update(changes)
        set_statuses(orders, changes, **options)

    def is_right():
        return sorted(map(tuple, sql("SELECT id, status FROM orders"))) == expected_rows(statuses)

    def optimize_all_but_the_largest_file():
        size = max(file.size for file in orders.target.files)
        sql(f"ALTER TABLE orders EXECUTE optimize(file_size_threshold => '{size - 1}B')")
        assert orders.target.version.last_commit.info.operation == "OPTIMIZE"

    # A DELETE that is due a checkpoint. Spark's own commits are not.
    interval = "delta.checkpointInterval"
    set_properties(spark, orders.to, orders.to, {interval: str(orders.target.version.version + 2)})
    sql("DELETE FROM orders WHERE id = 1")
    statuses[1] = "gone"
    assert is_right()
    set_properties(spark, orders.to, orders.to, {interval: "50"})

    # OPTIMIZE skips one marked file, and then doubles the rows of another.
    refresh({20: "new"})
    refresh({21: "new", 22: "new"})
    optimize_all_but_the_largest_file()
    assert is_right()
    refresh({21: "gone", 23: "new"})
    optimize_all_but_the_largest_file()
    assert not is_right()
    orders.api.materialize()
    assert is_right()

    # Its checkpoint drops a file that Spark has marked, and keeps the highest of the position's hashes.
    refresh({24: "new"})
    position = orders.target.position
    spark.sql(f"DELETE FROM {delta_table(orders.to)} WHERE id = 5")
    statuses[5] = "gone"
    optimize_all_but_the_largest_file()
    assert not is_right()
    orders.api.materialize()
    assert (is_right(), orders.target.position) == (True, position)

    # The vectors are switched off after a checkpoint has listed one.
    orders.target.log.delta_log.checkpoint()
    refresh({2: "paid"}, deletion_vectors=False)
    assert is_right()
    maintain_targets(orders.context, dry_run=False)
    assert (is_right(), orders.target.version.table_property(VECTORS_PROPERTY)) == (True, "false")
    assert sorted(map(tuple, orders.target.rows.select("id", "status").collect())) == expected_rows(statuses)

    with pytest.raises(AssertionError, match="deletionVectors"):
        sql("CALL system.vacuum('lake', 'orders', '0s')")
