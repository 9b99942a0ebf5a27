"""The operations on a store, one package per feature."""

from pathlib import Path

# From the repository root, this directory hides the version 0.1 aliases in src/pipelines. Search those first, so that both
# import paths yield the same objects. src/pipelines has no __init__.py, so a user's package of that name takes precedence.
if __name__ == "pipelines":
    __path__.insert(0, str(Path(__file__).parents[1] / "src" / "pipelines"))
