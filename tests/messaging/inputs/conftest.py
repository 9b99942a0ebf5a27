"""Read files through the input layer and validation, without writing to a store."""

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.files import list_input
from commitlake.pipelines.messaging.inputs.messages import open_input, reporting_read_errors
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.accepted_input import AcceptedInput
from commitlake.pipelines.messaging.produce.violations import AcceptRules
from commitlake.pipelines.storage.rocketmq.settings import Settings

NOW = 1_798_160_000_000


def read_messages(spark, paths, *, keep_invalid=False, **values):
    """Return the accepted rows as dicts in input order, with `body` as text. Raises BadInput like a put."""
    options = InputOptions(**values)
    source = open_input(spark, list_input(spark, paths, options), options)
    with reporting_read_errors(source):
        rows = AcceptedInput(spark, source, AcceptRules(Settings.of({}), NOW)).messages().collect()
    rows.sort(key=lambda row: (source.hashes[row.file_hash], row.block_start))
    if not keep_invalid and (reasons := [row.reason for row in rows if row.reason]):
        raise BadInput("\n".join(reasons))
    return [row.asDict() | {"body": bytes(row.plain_body or b"").decode(errors="replace")} for row in rows]


@pytest.fixture
def read(spark, tmp_path):
    """`read({name: text or bytes}, **options)` writes the files and reads their directory."""

    def write_and_read(files, **options):
        for name, content in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return read_messages(spark, tmp_path, **options)

    return write_and_read
