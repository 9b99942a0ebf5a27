"""Cooperate with gevent, whose `monkey.patch_all()` turns threads into greenlets.

Greenlets run only while the main thread waits through gevent. The event loop is created before the user's module applies
the patches, so its selector would block them all.
"""

import asyncio
import selectors
import sys
from importlib import import_module


def has_gevent_patches() -> bool:
    """Return whether gevent has replaced this process's threads."""
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_patched is not None and bool(is_patched("threading"))


class CooperativeSelector(selectors.DefaultSelector):
    """The platform's selector, which lets greenlets run while it waits."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not has_gevent_patches() or not hasattr(self, "fileno"):
            return super().select(timeout)
        # The running loop is recorded per native thread, so synchronous code in a greenlet would see it.
        loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        try:
            import_module("gevent.select").select([self.fileno()], [], [], timeout)
        finally:
            asyncio._set_running_loop(loop)
        return super().select(0)
