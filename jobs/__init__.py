"""The commands of the CLI. Those that operate on a store are also spark-submit applications."""

from pathlib import Path

# From the repository root, this directory hides the version 0.1 aliases in src/jobs. Search those first, so that both
# import paths yield the same objects. src/jobs has no __init__.py, so a user's package of that name takes precedence.
if __name__ == "jobs":
    __path__.insert(0, str(Path(__file__).parents[1] / "src" / "jobs"))
