"""Streaming into a store: a replayed micro-batch is skipped, and no other one is."""

import shutil

import pytest
from pyspark.errors import StreamingQueryException
from pyspark.sql import functions as F

from commitlake import BadInput, Store


class Streams:
    """Runs queries over a directory of text files, one micro-batch per file."""

    def __init__(self, scenario, directory):
        self.scenario, self.directory = scenario, directory
        self.store = Store(scenario.store.spark, scenario.store.uri)
        (directory / "source").mkdir()

    def arrive(self, *lines):
        (self.directory / "source" / f"{lines[0]}.txt").write_text("\n".join(lines))

    def run(self, function, checkpoint="checkpoint", *, stateful=False):
        lines = self.store.spark.readStream.option("maxFilesPerTrigger", 1).text(
            str(self.directory / "source")
        )
        rows = lines.select(F.lit("T").alias("topic"), F.col("value").alias("body"))
        writer = (rows.dropDuplicates() if stateful else rows).writeStream.foreachBatch(function)
        writer.option("checkpointLocation", str(self.directory / checkpoint))
        writer.trigger(availableNow=True).start().awaitTermination()

    def put_as(self, template):
        return lambda rows, epoch: self.store.put_messages(rows, batch_id=template.format(epoch))

    def expect_failure(self, function, checkpoint="checkpoint", *, match):
        with pytest.raises(StreamingQueryException, match=match):
            self.run(function, checkpoint)


@pytest.fixture
def streams(harness, tmp_path):
    return Streams(harness(), tmp_path)


def then_crash(function):
    def call(rows, epoch):
        function(rows, epoch)
        raise RuntimeError("simulated crash")

    return call


def test_sink_arguments_are_checked_early(streams, spark):
    with pytest.raises(TypeError, match="topik"):
        streams.store.sink(topik="T")
    with pytest.raises(BadInput, match="batch_id"):
        streams.store.sink(batch_id="a")
    with pytest.raises(BadInput, match="foreachBatch"):
        streams.store.sink()(spark.range(1), 0)


@pytest.mark.slow
def test_stateful_stream_survives_a_crash_after_its_put(streams):
    streams.arrive("a", "a")
    with pytest.raises(StreamingQueryException, match="simulated crash"):
        streams.run(then_crash(streams.store.sink()), stateful=True)
    streams.arrive("b", "a")
    streams.run(streams.store.sink(), stateful=True)
    assert streams.scenario.bodies() == ["a", "b"]

    # A restored checkpoint has the same query id, but its micro-batches may hold other rows.
    for log in ("offsets", "commits", "sources", "state"):
        shutil.rmtree(streams.directory / "checkpoint" / log)
    streams.expect_failure(streams.store.sink(), match="created or restored")


@pytest.mark.slow
def test_every_query_and_named_sink_puts_its_rows(streams, caplog):
    streams.arrive("a")
    streams.run(streams.store.sink())

    def fan_out(rows, epoch):
        streams.store.sink()(rows, epoch)
        streams.store.sink(topic="%RETRY%g")(rows, epoch)
        streams.store.sink()(rows, epoch)

    streams.expect_failure(fan_out, "second", match="its own name")
    assert [row.topic for row in streams.scenario.rows()] == ["T", "T", "%RETRY%g"]
    assert "resumes after" not in caplog.text


@pytest.mark.slow
def test_batches_that_the_sink_did_not_put_cause_warnings(streams, caplog):
    streams.arrive("a")
    streams.run(lambda rows, epoch: streams.store.put_messages(rows))
    assert "has no batch id" in caplog.text
    streams.arrive("b")
    streams.run(streams.store.sink())
    assert (streams.scenario.bodies(), caplog.text.count("resumes after")) == (["a", "b"], 1)


@pytest.mark.slow
def test_own_ids_belong_to_one_micro_batch(streams, caplog):
    streams.arrive("a")
    streams.expect_failure(then_crash(streams.put_as("orders-{}")), match="simulated crash")
    streams.run(lambda rows, epoch: streams.put_as("orders-{}")(rows.union(rows), epoch))
    assert "has 2 rows instead of 1" in caplog.text
    streams.expect_failure(streams.put_as("orders-{}"), "second", match="has already used it")
    streams.arrive("b")
    streams.expect_failure(streams.put_as("orders-0"), match="has already used it")
    assert streams.scenario.bodies() == ["a"]


@pytest.mark.slow
def test_ids_without_a_recorded_owner_allow_only_a_replay(streams, spark):
    streams.store.put_messages(spark.sql("SELECT 'T' AS topic, 'a' AS body"), batch_id="orders-0")
    streams.arrive("a")
    streams.run(streams.put_as("orders-{}"))
    (streams.directory / "source" / "a.txt").write_text("x\ny")
    streams.expect_failure(streams.put_as("orders-{}"), "second", match="used for 1 rows")
    assert streams.scenario.bodies() == ["a"]


@pytest.mark.slow
def test_second_dataframe_under_one_id_is_no_replay(streams):
    def put_twice(rows, epoch):
        streams.put_as("orders-{}")(rows, epoch)
        streams.put_as("orders-{}")(rows.withColumn("body", F.lit("other")), epoch)

    streams.arrive("a")
    streams.expect_failure(put_twice, match="a different DataFrame")
    assert streams.scenario.bodies() == ["a"]


@pytest.mark.slow
def test_empty_micro_batch_leaves_its_id_free_and_is_no_gap(streams, caplog):
    def put_wanted(rows, epoch):
        wanted = rows.where("body != 'noise'")
        streams.put_as("night")(wanted, epoch)
        streams.store.sink(topic="copy")(wanted, epoch)

    for line in ("noise", "a"):
        streams.arrive(line)
        streams.run(put_wanted)
    assert [row.topic for row in streams.scenario.rows()] == ["T", "copy"]
    assert "resumes after" not in caplog.text
