"""Stores written before the last two releases keep working. Unlike test_formats.py, this file is not in the core set."""

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import Commitlake
from tests.storage.store.test_formats import assert_follow_up, unpack_release  # noqa: F401


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "format_version"), [("6894987", 2), ("6c987a8", 2), ("837cb15", 3), ("d50e76f", 4)]
)
def test_released_store_keeps_working(
    spark: SparkSession,
    commitlake: Commitlake,
    unpack_release,  # noqa: F811
    release: str,
    format_version: int,
) -> None:
    case = unpack_release(release)
    assert StoreTables(spark, "store").format_version == format_version
    assert_follow_up(commitlake, case["follow_up"])
