"""The short soak, with the store and its replica in MinIO."""

from pathlib import Path

import pytest

from tests.s3.server import minio
from tests.soak.test_soak import check_short_soak


@pytest.mark.nightly
def test_short_soak(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    with minio(tmp_path_factory.mktemp("minio")) as s3:
        conf = {f"spark.hadoop.{name}": value for name, value in s3.hadoop_settings.items()}
        check_short_soak(f"s3a://{s3.new_bucket()}/soak", tmp_path, conf)
