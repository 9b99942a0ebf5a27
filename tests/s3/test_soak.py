"""The short soak, with the store and its replica in MinIO."""

from pathlib import Path

import pytest

from tests.s3.server import minio
from tests.soak.supervisor import run_soak
from tests.soak.workload import SoakOptions


@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_short_soak(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    with minio(tmp_path_factory.mktemp("minio")) as s3:
        conf = {f"spark.hadoop.{name}": value for name, value in s3.hadoop_settings.items()}
        options = SoakOptions(
            f"s3a://{s3.new_bucket()}/soak", days=3, groups=1, retention_days=1, kills=1, conf=conf
        )
        assert run_soak(options, tmp_path)["violations"] == []
