"""Format where user code has raised."""

import traceback
from types import TracebackType

from commitlake.pipelines.engine.plugins.exception_groups import members_of
from commitlake.pipelines.engine.plugins.names import text_of

_MAX_CHARS, _MAX_LINE_CHARS = 16_000, 300
# After this many different places, formatting would slow down the calls, and nobody would read the result.
_MAX_PLACES = 20
_OWN_MODULES = ("commitlake.pipelines.", "asyncio.", "concurrent.futures.")


class Tracebacks:
    """Formats the first exception from each place, because formatting costs more than a fast call."""

    def __init__(self) -> None:
        self._seen: set[object] = set()

    def first(self, failure: BaseException | None) -> str | None:
        """Return the traceback from the user's function on, or None if an earlier one had the same frames."""
        if failure is None or len(self._seen) >= _MAX_PLACES:
            return None
        start = failure.__traceback__
        while start is not None and start.tb_frame.f_globals.get("__name__", "").startswith(_OWN_MODULES):
            start = start.tb_next
        place = _place(failure, start)
        if isinstance(failure, BaseExceptionGroup):  # all failures of a TaskGroup leave it at the same line
            place += (frozenset(_place(each, each.__traceback__) for each in members_of(failure)),)
        if start is None or place in self._seen:
            return None
        self._seen.add(place)
        lines = "".join(traceback.format_exception(type(failure), failure, start)).splitlines()
        return text_of("\n".join(line[:_MAX_LINE_CHARS] for line in lines)[-_MAX_CHARS:])


def _place(failure: BaseException, start: TracebackType | None) -> tuple[object, ...]:
    return type(failure), *((frame.f_code, line) for frame, line in traceback.walk_tb(start))
