"""Validation adds no noise to the logs of a user's own session, whose levels are not those of our profiles."""

import logging
import subprocess
import sys

import pytest

from commitlake import Store

WINDOW_LOGGER = "org.apache.spark.sql.execution.window"


@pytest.fixture
def window_warnings(spark):
    """A Java StringWriter that receives what Spark's window operators log at its default level."""
    log4j = spark._jvm.org.apache.logging.log4j
    text = spark._jvm.java.io.StringWriter()
    appender = log4j.core.appender.WriterAppender.createAppender(None, None, text, "windows", False, True)
    appender.start()
    log4j.core.config.Configurator.setLevel(WINDOW_LOGGER, log4j.Level.WARN)
    logger = log4j.LogManager.getLogger(WINDOW_LOGGER)
    logger.addAppender(appender)
    spark.range(1).selectExpr("count(*) OVER ()").collect()
    assert "No Partition Defined" in text.toString()
    text.getBuffer().setLength(0)
    yield text
    logger.removeAppender(appender)
    log4j.core.config.Configurator.setLevel(WINDOW_LOGGER, log4j.Level.ERROR)


@pytest.mark.slow
def test_validate_logs_no_noise(spark, a_copy, window_warnings, caplog):
    store = Store(spark, a_copy.uri)
    with caplog.at_level(logging.INFO):
        assert store.validate(full=True).broken == 0
        store.send("orders", "new")
        assert store.validate().broken == 0
    assert [record.message for record in caplog.records if record.name.startswith("great_expectations")] == []
    assert window_warnings.toString() == ""


FIRST_USE = """
import logging
from commitlake.pipelines.maintenance.validate import expectations
logging.basicConfig(level=logging.INFO)
expectations.load()
"""


def test_first_import_logs_no_noise():
    done = subprocess.run([sys.executable, "-c", FIRST_USE], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
