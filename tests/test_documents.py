"""The documentation matches the code."""

import configparser
import doctest
import importlib
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from commitlake.jobs.launch.cli import JOBS, application
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.read_only_sql import QuerySession
from commitlake.schemas import TABLES
from scripts.build_site import navigation
from tests.paths import PROJECT


@pytest.mark.quick
def test_reference_pages_are_current() -> None:
    checked = subprocess.run(
        [sys.executable, PROJECT / "scripts" / "generate_docs.py", "--check"], capture_output=True, text=True
    )
    assert checked.returncode == 0, checked.stderr


@pytest.mark.quick
def test_storage_format_covers_every_table() -> None:
    page = (PROJECT / "docs" / "reference" / "storage-format.md").read_text(encoding="utf-8")
    assert [table.name for table in TABLES if not re.search(rf"(`|# ){table.name}\b", page)] == []


@pytest.mark.quick
def test_readme_links_every_page() -> None:
    readme = (PROJECT / "README.md").read_text(encoding="utf-8")
    listed = [page for pages in navigation(readme).values() for page in pages]
    missing = [
        f"[{title_of(page)}]({page.relative_to(PROJECT)})"
        for page in (*PROJECT.glob("docs/*.md"), *PROJECT.glob("docs/reference/*.md"))
        if str(page.relative_to(PROJECT)) not in listed
    ]
    assert not missing, (
        f"add to the Documentation table in README.md, the site's navigation: {', '.join(missing)}"
    )


@pytest.mark.quick
def test_readme_starts_airflow_like_its_guide() -> None:
    readme, guide = ((PROJECT / page).read_text("utf-8") for page in ("README.md", "docs/airflow.md"))
    (block,) = re.findall(r"(?ms)^```sh\nairflow .*?^```$", readme)
    assert block in guide


@pytest.mark.quick
def test_systemd_unit_outlives_a_killed_listener() -> None:
    """With systemd's default policy, the kernel's kill of one listener's process stops the whole service."""
    page = (PROJECT / "docs" / "ready-for-production.md").read_text(encoding="utf-8")
    (text,) = re.findall(r"(?ms)^```ini\n(.*?)^```$", page)
    unit = configparser.ConfigParser()
    unit.read_string(text)
    assert (unit["Service"]["OOMPolicy"], unit["Service"]["KillMode"]) == ("continue", "mixed")


def written_pages() -> list[Path]:
    """Return the guides and the reference pages that `make docs` does not generate."""
    pages = sorted([*PROJECT.glob("docs/*.md"), *PROJECT.glob("docs/reference/*.md")])
    return [page for page in pages if not page.read_text(encoding="utf-8").startswith("<!--")]


def title_of(page: Path) -> str:
    return page.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


@pytest.mark.quick
def test_file_names_match_titles() -> None:
    """A title may add "Spark" or "RocketMQ" in front, to say which kind of cluster or source it means.

    A reference page may add "reference", to differ from its guide in search results.
    """
    mismatched = []
    for page in written_pages():
        slugs = [page.stem, f"spark-{page.stem}", f"rocketmq-{page.stem}"]
        if page.parent.name == "reference":
            slugs += [f"{slug}-reference" for slug in slugs]
        if title_of(page).lower().replace(" ", "-") not in slugs:
            mismatched.append(page)
    assert mismatched == []


@pytest.mark.quick
def test_alert_times_match_the_rules() -> None:
    rules = (PROJECT / "pipelines" / "monitoring" / "metrics" / "alerts.yml").read_text(encoding="utf-8")
    expected = {}
    for name, condition, held in re.findall(r"(?s)alert: (\w+)(.*?)for: (\d+)m", rules):
        age = re.search(r"_seconds(?:\{.*\})? > (\d+)", condition)
        expected[name] = (held, str(int(held) + (int(age[1]) // 60 if age else 0)))
    page = (PROJECT / "docs" / "reference" / "monitoring.md").read_text(encoding="utf-8")
    rows = re.findall(
        r"(?m)^\| `(Commitlake\w+)` \|.*?\| (\d+)m \| (?:(\d+) days and )?(\d+) minutes \|", page
    )
    assert len(expected) == rules.count("- alert:")
    assert {
        name: (held, str(1440 * int(days or 0) + int(minutes))) for name, held, days, minutes in rows
    } == expected


def anchors_of(page: Path) -> set[str]:
    headings = re.findall(r"(?m)^#+ (.+)$", page.read_text(encoding="utf-8"))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.quick
def test_links_and_anchors_resolve() -> None:
    broken = []
    for page in [*PROJECT.glob("*.md"), *PROJECT.glob("docs/**/*.md")]:
        for path, anchor in re.findall(
            r"\]\((?!http)([^)#\s]*)#?([^)\s]*)\)", page.read_text(encoding="utf-8")
        ):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors_of(target)):
                broken.append(f"{page.name}: {path}#{anchor}")
    assert broken == []


def modules_with_examples() -> list[str]:
    paths = [path for folder in ("jobs", "pipelines", "schemas") for path in (PROJECT / folder).rglob("*.py")]
    with_examples = [path for path in sorted(paths) if ">>> " in path.read_text(encoding="utf-8")]
    return [".".join(path.relative_to(PROJECT).with_suffix("").parts) for path in with_examples]


@pytest.mark.quick
@pytest.mark.parametrize("module", modules_with_examples())
def test_docstring_examples_pass(module: str) -> None:
    ran = doctest.testmod(importlib.import_module(f"commitlake.{module}"))
    assert ran.attempted > 0
    assert ran.failed == 0


def documents() -> list[Path]:
    return [PROJECT / "README.md", *written_pages()]


def commands_of(page: Path, indent: str = "    ") -> list[str]:
    """The commands in a document's code blocks, each on one line."""
    text = page.read_text(encoding="utf-8").replace("\\\n", " ")
    text = "".join(re.findall(r"(?ms)^```sh\n.*?^```\n|^    [^\n]*\n", text))
    return re.findall(rf'^{indent}(?:\$ )?(?:\.venv/bin/)?commitlake ((?:"[^"]*"|.)+)$', text, re.MULTILINE)


@pytest.mark.quick
@pytest.mark.parametrize("command", [command for page in documents() for command in commands_of(page, " *")])
def test_documented_command_parses(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COMMITLAKE_STORE", "store")
    job_name, *arguments = shlex.split(command, comments=True)
    assert job_name in JOBS
    jobs = typer.main.get_command(application())
    with jobs.make_context("commitlake", [job_name, *arguments]) as context:
        _, job, rest = jobs.resolve_command(context, [job_name, *arguments])
        job.make_context(job_name, rest, parent=context)


@pytest.mark.slow
def test_queries_of_the_cookbook_run(golden_a: StoreTables) -> None:
    text = (PROJECT / "docs" / "querying.md").read_text(encoding="utf-8")
    queries = re.findall(r"^```sql\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert len(queries) > 10
    session = QuerySession(golden_a.spark, golden_a.snapshot())
    found = {}
    for query in queries:
        found[query] = session.rows(query.strip()).count()
    # Of a real broker's store most of them say something.
    assert sum(count > 0 for count in found.values()) >= 8
