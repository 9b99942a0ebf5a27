"""The cache of files that the driver downloads from S3."""

import pytest

from commitlake.pipelines.storage.store import tiny_files
from commitlake.pipelines.storage.store.tiny_files import MAX_STORED_BYTES, TinyFileReader


@pytest.mark.parametrize(("size_bytes", "downloads"), [(MAX_STORED_BYTES, 1), (MAX_STORED_BYTES + 1, 2)])
def test_only_tiny_files_stay_in_memory(monkeypatch, size_bytes, downloads):
    paths = []
    monkeypatch.setattr(tiny_files, "read_bytes", lambda _, path, size: paths.append(path) or bytes(size))
    reader = TinyFileReader(None)
    assert [len(reader.content("file", size_bytes)) for _ in range(2)] == [size_bytes] * 2
    assert paths == ["file"] * downloads
