"""Import a group's listener and hook in its own process. It must not import PySpark."""

import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from commitlake.pipelines.engine.plugins.call_runner import Bind, Call, CallRunner
from commitlake.pipelines.engine.plugins.names import (
    instantiate,
    modules_from,
    needs_driver,
    resolve_callable,
)
from commitlake.pipelines.engine.plugins.signatures import find_slot
from commitlake.pipelines.engine.spark_internals.outside_tasks import WorkerState
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.listeners.calls import CONTEXT, Listener, takes_a_dataframe

_HOOK_METHODS = ("consume_message_before", "consume_message_after", "consume_message_sent_back")


@dataclass(frozen=True)
class ListenerFacts:
    """A description of a listener for the driver, which does not import it.

    Attributes:
        uses_spark: Its module or its hook's cannot be imported without the driver's session.
    """

    is_dataframe: bool = False
    uses_spark: bool = False
    hook_methods: tuple[str, ...] = ()


@dataclass(frozen=True)
class NamedListener:
    """A listener and its hook as `MODULE:NAME`, and what their process needs to import them.

    Attributes:
        directories: Where their modules are looked up first.
    """

    listener: str
    hook: str | None
    directories: tuple[str, ...]
    worker: WorkerState

    def load(self, fixed_now_ms: int | None) -> Listener | ListenerFacts:
        """Return the listener, or the reason why only the driver can load it. Raises BadInput if it is invalid."""
        loaded, facts = _load_once(self)
        return facts if loaded is None else replace(loaded, fixed_now_ms=fixed_now_ms)

    def facts(self, _: object) -> ListenerFacts:
        return _load_once(self)[1]


def bind_hook(bind: Bind, listener: Listener, runner: CallRunner) -> Call:
    """Adapt a Bind that takes a hook."""
    return bind(listener.hook, runner)


@cache
def _load_once(named: NamedListener) -> tuple[Listener | None, ListenerFacts]:
    sys.path[:0] = named.directories
    named.worker.apply_on_import()
    try:
        with modules_from(*named.directories[:-1]):  # so that an error names the places
            function: Callable[..., Any] = resolve_callable("--listener", named.listener)
            if takes_a_dataframe(function):
                return None, ListenerFacts(is_dataframe=True)
            hook = None if named.hook is None else instantiate("--hook", named.hook)[0]
    except BadInput as failure:
        if needs_driver(failure):
            return None, ListenerFacts(uses_spark=True)
        raise
    slot = find_slot(f"--listener {named.listener}", function, CONTEXT)
    methods = tuple(name for name in _HOOK_METHODS if getattr(hook, name, None) is not None)
    return Listener(function, slot, hook), ListenerFacts(hook_methods=methods)
