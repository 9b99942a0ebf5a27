"""Choose the tests for the files that differ from a commit."""

import subprocess
from pathlib import PurePosixPath

import pytest

from tests.paths import PROJECT

# Tests of code that has no test folder of the same name, or that other folders test too.
OTHER_TESTS = {
    "pipelines/maintenance/erase/": (
        "tests/brokers/archive/test_erasure.py",
        "tests/brokers/archive/test_upsert_targets.py",
        "tests/combined/",
        "tests/s3/test_erase.py",
    ),
    "pipelines/lake/": (
        "tests/brokers/archive/test_upsert_targets.py",
        "tests/combined/",
        "tests/databases/",
        "tests/lake/",
        "tests/maintenance/erase/",
        "tests/s3/test_erase.py",
        "tests/s3/test_materialize.py",
        "tests/s3/test_sync.py",
        "tests/storage/store/test_formats.py",
        "tests/workflows/",
    ),
    "pipelines/workflows/cycle/": ("tests/jobs/test_run_cycle.py",),
    "pipelines/workflows/materialize.py": ("tests/combined/", "tests/lake/", "tests/maintenance/erase/"),
    "pipelines/workflows/mysql/": ("tests/databases/test_snapshots.py", "tests/workflows/snapshots/"),
    "pipelines/workflows/repeating_materialize.py": ("tests/lake/",),
    "pipelines/workflows/snapshots/": ("tests/databases/test_guide.py", "tests/databases/test_snapshots.py"),
    "pipelines/workflows/sync/": ("tests/combined/", "tests/s3/test_sync.py"),
    "pipelines/storage/store/": ("tests/s3/", "tests/scenarios/"),
    "README.md": ("tests/test_document", "tests/test_quickstart.py"),
    "benchmarks/": ("tests/test_benchmarks.py",),
    "dags/": ("tests/dags/",),
    "docs/change-feeds.md": ("tests/databases/test_guide.py",),
    "docs/": ("tests/test_document", "tests/test_quickstart.py", "tests/test_tutorial.py"),
    "java/": ("tests/s3/", "tests/storage/body_schemas/"),
    "jobs/": ("tests/jobs/",),
    "schemas/": ("tests/storage/",),
    "spark-conf/": ("tests/engine/",),
    "src/": ("tests/api/",),
    "tests/model/": ("tests/combined/",),
    "tests/soak/": ("tests/s3/test_soak.py",),
}


def files_since(commit):
    """List the files that differ between a commit and the working tree, including untracked ones."""

    def git(*arguments):
        done = subprocess.run(["git", *arguments], cwd=PROJECT, capture_output=True, text=True)
        if done.returncode:
            raise pytest.UsageError(f"--changed-since is {commit!r}; git failed: {done.stderr.strip()}")
        return [name for name in done.stdout.split("\0") if name]

    differing = git("diff", "-z", "--name-only", "--no-renames", "--end-of-options", commit, "--")
    return [*differing, *git("ls-files", "-z", "--others", "--exclude-standard")]


def covering_tests(files):
    """Return the prefixes of the test ids that cover these files."""
    prefixes = set()
    for file in map(PurePosixPath, files):
        prefixes.update(*(tests for folder, tests in OTHER_TESTS.items() if str(file).startswith(folder)))
        if file.parts[0] == "pipelines":
            folders = (PurePosixPath("tests", *parent.parts[1:]) for parent in file.parents)
            prefixes.add(next(f"{folder}/" for folder in folders if (PROJECT / folder).is_dir()))
        elif file.parts[0] == "tests" and file.suffix == ".py":
            prefixes.add(str(file) if file.name.startswith("test_") else f"{file.parent}/")
    return tuple(sorted(prefixes))
