"""The guides whose commands can be pasted print what their pages show."""

from pathlib import Path

import pytest

from commitlake.pipelines.brokers.recorded_shop import serve_shop
from tests.test_quickstart import blocks_of
from tests.transcripts import assert_printed, run_block, steps_of

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def empty_directory(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "140")


def printed_by(script, exit_status=0):
    """Return a block's output lines, with the directory named as in the pages."""
    return [line.replace(str(Path.cwd()), "/data") for line in run_block(script, exit_status)]


@pytest.mark.parametrize("page", ["typed-topics", "materialized-tables"])
def test_guide_without_a_broker(page):
    steps = steps_of(f"docs/{page}.md")
    assert len(steps) >= 9
    for script, shown in steps:
        if shown.startswith("error:"):  # The page wraps the error's one line.
            assert_printed(" ".join(shown.split()), printed_by(script, exit_status=2))
        else:
            assert_printed(shown, printed_by(script))


def test_sync_guide_and_the_readers_of_its_lake(capsys):
    (serve, _), *steps = steps_of("docs/sync.md")
    ((query, rows),) = (step for step in steps_of("README.md") if "lake.ordertopic" in step[0])
    readme_query = query.replace("--store archive", "--store store"), rows
    assert serve == "commitlake demo --serve\n"
    with serve_shop() as address:
        for script, shown in [*steps, readme_query]:
            printed = printed_by(script.replace("localhost:9876", address))
            # sync's steps are concurrent, so their lines can come in any order.
            for part in shown.splitlines() if " sync " in script else [shown]:
                assert_printed(part, printed)

    page = "docs/other-engines.md"
    (duckdb, polars, *_), (by_duckdb, by_polars, *_) = blocks_of(page, "python"), blocks_of(page, "text")
    for code, shown in ((duckdb, by_duckdb), (polars, by_polars)):
        capsys.readouterr()
        exec(code, {})
        assert capsys.readouterr().out == shown
