"""The operations on a store, in layers. ARCHITECTURE.md describes them."""

import sys
from pathlib import Path

from commitlake.pipelines.moved_modules import MovedModuleFinder

# From the repository root, this directory hides the version 0.1 aliases in src/pipelines. Search those first, so that both
# import paths yield the same objects. src/pipelines has no __init__.py, so a user's package of that name takes precedence.
if __name__ == "pipelines":
    __path__.insert(0, str(Path(__file__).parents[1] / "src" / "pipelines"))
else:
    # First, or the default finder would load the submodules of a moved package a second time.
    sys.meta_path.insert(0, MovedModuleFinder())
