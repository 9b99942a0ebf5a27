"""Collect the source of a project's own modules on the driver, and make it importable on Python workers.

The source travels inside the task. `SparkContext.addPyFile` would change the caller's application permanently, and cannot
replace a module that was edited between two runs.
"""

import ast
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import module_from_spec, resolve_name
from pathlib import Path
from types import CodeType, ModuleType

# Top-level packages that every worker already has.
RUNTIME_PACKAGES = sys.stdlib_module_names | {"__main__", "commitlake", "delta", "py4j", "pyspark"}


@dataclass(frozen=True)
class ModuleSource:
    """The source of one module.

    Attributes:
        code: Contents of the source file, or decoded text, whose coding line does not apply. Empty for a namespace package.
        path: The file on the driver; None for a namespace package.
        directories: The `__path__` of a package; None for a plain module.
    """

    code: bytes | str
    path: str | None
    directories: tuple[str, ...] | None = None


def collect_sources(names: Iterable[str]) -> dict[str, ModuleSource]:
    """Collect the source of the named user modules and of the user modules they import, without executing any.

    Installed distributions are skipped: they may contain compiled code, so the workers need their own installation.
    """
    found: dict[str, ModuleSource | None] = {}
    pending = list(names)

    def visit(name: str) -> ModuleSource | None:
        if name not in found:
            package_name = name.rpartition(".")[0]
            package = visit(package_name) if package_name else None
            if package_name and (package is None or package.directories is None):
                return None
            source = found[name] = _find_source(name, package.directories if package else None)
            if source is not None:
                pending.extend(_imports(source.code, package_name if source.directories is None else name))
        return found[name]

    while pending:
        visit(pending.pop())
    return {name: source for name, source in found.items() if source is not None}


def _find_source(name: str, directories: Sequence[str] | None) -> ModuleSource | None:
    if name in RUNTIME_PACKAGES:
        return None
    # Search by the last component: the full name of a nested namespace package would need its parent imported.
    spec = getattr(sys.modules.get(name), "__spec__", None) or PathFinder.find_spec(
        name.rpartition(".")[2], directories
    )
    if spec is None:
        return None
    if isinstance(spec.loader, _MemoryLoader):
        return ModuleSource(spec.loader.code, spec.origin)
    locations = spec.submodule_search_locations
    own_directories = None if locations is None else tuple(locations)
    if directories is None and all(map(_is_installed, own_directories or [spec.origin or ""])):
        return None
    if spec.origin is None:
        return ModuleSource(b"", None, own_directories) if own_directories else None
    if not (spec.origin.endswith(".py") and os.path.isfile(spec.origin)):
        return None
    return ModuleSource(Path(spec.origin).read_bytes(), spec.origin, own_directories)


def _is_installed(top_level_path: str) -> bool:
    root = Path(top_level_path).parent
    if root.name in ("site-packages", "dist-packages"):
        return True
    return root != Path.cwd() and any(root.glob("*.dist-info"))  # pip install --target


def _imports(code: bytes | str, package: str) -> Iterator[str]:
    """Yield every name that the import statements of a module may load, including those inside functions."""
    try:
        tree = ast.parse(code)
    except SyntaxError, ValueError:
        return  # reported if the module is ever imported
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):
                base = resolve_name("." * node.level + (node.module or ""), package)
                yield from (f"{base}.{alias.name}" for alias in node.names)


def import_source(name: str, text: str, label: str) -> ModuleType:
    """Import source text as a module that can be sent to Spark's workers. Tracebacks show `<label>` as its file."""
    loader = _MemoryLoader(name, f"<{label}>", text)
    module = sys.modules[name] = module_from_spec(ModuleSpec(name, loader, origin=loader.path))
    loader.exec_module(module)
    return module


def install_sources(sources: Mapping[str, ModuleSource]) -> None:
    """Make modules importable in this worker.

    Spark reuses workers, so imported modules and their connections survive from task to task. If any module has changed,
    all are imported again, because the others may hold references to it.
    """
    if not sources:
        return
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
    if any(_is_outdated(name, source) for name, source in sources.items()):
        for name in sources:
            sys.modules.pop(name, None)
    _FINDER.sources.update(sources)


def installed_sources() -> Mapping[str, ModuleSource]:
    """Return the modules that `install_sources` has made importable in this process."""
    return _FINDER.sources


def _is_outdated(name: str, source: ModuleSource) -> bool:
    if name not in sys.modules:
        return False
    if name in _FINDER.sources:
        return _FINDER.sources[name] != source
    return (
        getattr(sys.modules[name], "__file__", None) != source.path
    )  # the user's code has imported it by itself


class _MemoryLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, code: bytes | str) -> None:
        super().__init__(name, path)
        self.code = code

    def get_code(self, fullname: str) -> CodeType:
        return compile(self.code, self.path, "exec", dont_inherit=True)


class _ShippedModuleFinder(MetaPathFinder):
    def __init__(self) -> None:
        self.sources: dict[str, ModuleSource] = {}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        source = self.sources.get(fullname)
        if source is None:
            return None
        # If the project is also deployed on this machine, its data files and compiled modules must stay reachable.
        local = PathFinder.find_spec(fullname, path) or ModuleSpec(fullname, None)
        spec = ModuleSpec(fullname, None)
        if source.path is not None:
            spec.origin = source.path if os.path.exists(source.path) else local.origin or source.path
            spec.loader, spec.has_location = _MemoryLoader(fullname, spec.origin, source.code), True
        if source.directories is not None:
            spec.submodule_search_locations = [*source.directories, *(local.submodule_search_locations or ())]
        return spec


_FINDER = _ShippedModuleFinder()
