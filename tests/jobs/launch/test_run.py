"""The SQL settings that commands run with."""

import pytest

from commitlake.jobs.launch.run import Run

ZONE = "spark.sql.session.timeZone"


@pytest.mark.parametrize(("job", "zone"), [("put_messages", "UTC"), ("redrive", "Asia/Shanghai")])
def test_profile_time_zone_applies_only_to_user_expressions(spark, request, job, zone):
    request.addfinalizer(lambda: spark.conf.set(ZONE, "UTC"))
    spark.conf.set(ZONE, "Asia/Shanghai")
    run = Run(job, "")
    with run.at_end:
        assert run.spark.conf.get(ZONE) == zone
    assert spark.conf.get(ZONE) == "Asia/Shanghai"
