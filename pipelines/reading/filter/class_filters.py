"""Class filters: user code that selects messages by their full content (docs/rocketmq/consume-filter-ha.md 4.6).

    class Large:
        def match(self, message, context) -> bool:
            return len(message.body) > 1_000

The class comes from a user's module, or from source text uploaded to the store.
"""

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import pyarrow as pa
from pyspark.sql import DataFrame

from commitlake.pipelines.engine.plugins.call_runner import Call, CallFailure, CallRunner
from commitlake.pipelines.engine.plugins.exception_groups import members_of
from commitlake.pipelines.engine.plugins.isolation import DEFAULT_LIMIT_SECONDS, IsolatedCode
from commitlake.pipelines.engine.plugins.loading import load_object
from commitlake.pipelines.engine.plugins.module_sources import import_source
from commitlake.pipelines.engine.plugins.names import describe_exception
from commitlake.pipelines.engine.plugins.signatures import Slot, context_argument, find_slot, with_slot
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.log.message import Columns, Message, StoredMessage
from commitlake.pipelines.storage.log.message_columns import message_columns
from commitlake.pipelines.storage.rocketmq.decompression import BodyTooLarge
from commitlake.pipelines.storage.rocketmq.settings import MAX_UNPACKED_BYTES, Settings

ERROR_CHARS = 300
# The start of an uploaded class's module name. Its CRC follows, which keeps different sources in different modules.
_UPLOADED = "uploaded_class_filter_"
_UPLOAD_AGAIN = "Fix the source, and upload it again with `commitlake subscribe --filter-class FILE:CLASS`."


@dataclass(frozen=True)
class FilterContext:
    """The optional second argument of a class filter's `match` method."""

    group: str


_CONTEXT = context_argument(FilterContext)


class ClassFilter(Protocol):
    """The interface that a user's filter class implements."""

    def match(self, message: Message, context: FilterContext) -> bool: ...


@dataclass(frozen=True)
class UploadedClass:
    """The source code of a filter class that a consumer group uploaded for a topic; a row of `filter_classes`."""

    topic: str
    group: str
    class_name: str
    source: str
    crc: int

    @classmethod
    def of(cls, topic: str, group: str, class_name: str, source: str) -> UploadedClass:
        """Build the row for a new upload. Raises BadInput if the source does not define a valid filter."""
        uploaded = cls(topic, group, class_name, source, source_crc(source))
        uploaded.load()
        return uploaded

    def load(self) -> ClassFilter:
        """Execute the source and instantiate the class.

        Raises:
            BadInput: If the source fails its CRC check, raises, or does not define the filter.
        """
        found = source_crc(self.source)
        if found != self.crc:
            raise BadInput(
                f"The source of class filter {self.class_name} of group {self.group} was changed after upload (CRC "
                f"{found}, expected {self.crc}). Upload it again with `subscribe --filter-class`.",
                code="FILTER_CLASS_MODIFIED",
            )
        return load_class_filter("Class filter", self._class())

    def _class(self) -> type:
        try:
            module = import_source(f"{_UPLOADED}{self.crc}", self.source, f"class filter {self.class_name}")
        except Exception as failure:
            raise BadInput(
                f"The source of class filter {self.class_name} cannot be imported ({describe_exception(failure)}). "
                + _remedy_for(failure),
                code="USER_CODE_IMPORT_FAILED",
            ) from failure
        found = getattr(module, self.class_name, None)
        if not isinstance(found, type):
            raise BadInput(
                f"The uploaded source has no class {self.class_name!r}. Check the name and upload it again.",
                code="USER_CODE_NOT_FOUND",
            )
        return found


def _remedy_for(failure: Exception) -> str:
    missing = [each.name or "" for each in members_of(failure) if isinstance(each, ImportError)]
    if any("pipelines" in name.split(".") for name in missing):
        return f"Import commitlake's names as in `from commitlake import Message`. {_UPLOAD_AGAIN}"
    return _UPLOAD_AGAIN


def load_class_filter(option: str, target: str | type) -> ClassFilter:
    """Instantiate a filter from its class or `MODULE:NAME`. `option` names it in errors.

    Raises:
        BadInput: If it cannot be loaded or has no suitable `match` method.
    """
    instance = load_object(option, target, calls_factories=True)
    if not callable(getattr(instance, "match", None)):
        raise BadInput(
            f"{option} {getattr(target, '__name__', target)} has no method match(self, message, context).",
            code="USER_CODE_INVALID",
        )
    find_slot(f"{option} {getattr(target, '__name__', target)}", instance.match, _CONTEXT)
    return instance


def expect_uploads(settings: Settings) -> None:
    """Raise BadInput unless the store allows uploaded filter classes, which run with each consumer's permissions."""
    if not settings["filterSupportUpload"]:
        raise BadInput(
            "Uploaded class filters are disabled (filterSupportUpload is false). Name a class as MODULE:NAME, or enable "
            "uploads with `commitlake settings set filterSupportUpload=true`.",
            code="FILTER_UPLOAD_DISABLED",
        )


def source_crc(source: str) -> int:
    """Return the CRC-32 of the source with the top bit cleared, like every RocketMQ CRC (docs/rocketmq/store.md 1.7)."""
    return zlib.crc32(source.encode()) & 0x7FFFFFFF


def verdicts(
    rows: DataFrame,
    class_filter: ClassFilter,
    group: str,
    max_unpacked_bytes: int = MAX_UNPACKED_BYTES,
    limit_seconds: float = DEFAULT_LIMIT_SECONDS,
) -> DataFrame:
    """Evaluate a class filter on commit log rows, on the executors.

    Returns `physical_offset`, `match` and `error`; exactly one of the last two is null. An error fails the whole pull, so
    that no message is skipped silently. A body that decompresses to more than `max_unpacked_bytes` would block its queue
    forever, so it counts as a match and fails in the listener instead.
    """
    messages = rows.select(*message_columns(max_unpacked_bytes))
    bind = partial(_bind, FilterContext(group), find_slot("--filter", class_filter.match, _CONTEXT))
    code = IsolatedCode.of("class filter", class_filter, limit_seconds)

    def match_rows(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            found = list(code.call_each(partial(bind, batch), batch.num_rows))
            errors = [each.error[:ERROR_CHARS] if isinstance(each, CallFailure) else None for each in found]
            yield pa.RecordBatch.from_pydict(
                {
                    "physical_offset": batch.column("physical_offset"),
                    "match": pa.array(
                        [bool(each) if isinstance(each, int) else None for each in found], pa.bool_()
                    ),
                    "error": pa.array(errors, pa.string()),
                }
            )

    return messages.mapInArrow(match_rows, "physical_offset long, match boolean, error string")


def _bind(
    context: FilterContext, slot: Slot, batch: pa.RecordBatch, class_filter: ClassFilter, runner: CallRunner
) -> Call:
    columns, match = Columns(batch), with_slot(class_filter.match, slot)

    def call(row: int) -> int | CallFailure:
        try:
            matches = runner.invoke(match, StoredMessage.of(columns, row), context)
        except Exception as failure:
            members = members_of(failure)
            if any(isinstance(each, BodyTooLarge) for each in members):
                return 1
            is_uploaded = type(class_filter).__module__.startswith(_UPLOADED)
            if not (is_uploaded and any(isinstance(each, ImportError) for each in members)):
                raise
            return CallFailure(f"{describe_exception(failure)}. {_remedy_for(failure)}")
        if not isinstance(matches, bool):
            # Usually a missing return statement. Treating it as False would skip messages.
            return CallFailure(f"match returned {matches!r}; expected True or False")
        return int(matches)

    return call
