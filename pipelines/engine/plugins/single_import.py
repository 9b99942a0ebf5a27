"""Fall back to pickling code whose module can be imported by only one process, for example because it opens a port."""

from collections.abc import Callable
from typing import TypeVar

from commitlake.pipelines.engine.plugins.loading import load_object
from commitlake.pipelines.engine.plugins.names import (
    ImportConflict,
    importable,
    is_named,
    keep_on_driver,
    label_of,
    modules_from,
    resolve,
)
from commitlake.pipelines.engine.plugins.notices import warn_once
from commitlake.pipelines.engine.plugins.policy import single_import_warning
from commitlake.pipelines.errors import BadInput

T = TypeVar("T")


def pickling_after_conflicts(start: Callable[[], T]) -> T:
    """Call `start`. If a module conflicts with its own import in another process, import it here, and start again.

    Args:
        start: Starts processes that import user code, and ends them all if it fails.

    Raises:
        BadInput: The error of `start`, if pickling cannot help.
    """
    while True:
        try:
            return start()
        except BadInput as failure:
            conflict = _conflict_in(failure)
            if conflict is None or not is_named(conflict.target) or not _import_here(conflict):
                raise
        warn_once(single_import_warning(label_of(conflict.option, conflict.target)))


def _conflict_in(failure: BaseException | None) -> ImportConflict | None:
    return (
        failure if failure is None or isinstance(failure, ImportConflict) else _conflict_in(failure.__cause__)
    )


def _import_here(conflict: ImportConflict) -> bool:
    """Import a module on the driver. Return whether its code can be pickled there."""
    with modules_from(*conflict.directories):
        try:
            with importable():
                resolve(conflict.option, conflict.target)
            keep_on_driver(conflict.target)
            return load_object(conflict.option, conflict.target).import_key is None
        except BadInput:  # for example, another program has the port
            return False
