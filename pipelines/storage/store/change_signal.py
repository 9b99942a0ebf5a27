"""Let an idle job on S3 learn with one request that no table has changed.

A plan that commits overwrites one small object with a random text. The signal is only a hint: a job that sees the same text
twice reuses its table versions for up to a minute (recent_versions.py), and still checks the log in every cycle.
"""

import logging
import uuid

from commitlake.pipelines.engine.spark_internals.files import read_bytes, write_bytes
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.storage.store.recent_versions import forget_versions
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.uris import S3_SCHEMES, scheme_of
from commitlake.schemas import COMMITLOG

log = logging.getLogger(__name__)

SIGNAL_FILE, _SIGNAL_BYTES = "_changed", 32


def signal_change(store: StoreTables) -> None:
    """Make the idle jobs read the store's tables in their next cycle. Call it after the commit."""
    if scheme_of(store.uri) in S3_SCHEMES:
        try:
            write_bytes(store.spark, store.path_of(SIGNAL_FILE), uuid.uuid4().hex.encode())
        except Py4JJavaError as failure:
            log.debug("cannot write %s: %s", store.path_of(SIGNAL_FILE), failure)


def begin_cycle(store: StoreTables) -> None:
    """Make the next snapshots see every change that has been committed. In an idle store on S3, that takes two requests."""
    if scheme_of(store.uri) not in S3_SCHEMES:
        forget_versions()
        return
    recent, signal = store.cache.versions, None
    before = recent.last_read(COMMITLOG.name)
    # After its own append, a job is busy, and reads every table anyway.
    if before is not None and store.cache.get(("log at the last cycle",), (before.identity,)):
        try:
            signal = read_bytes(store.spark, store.path_of(SIGNAL_FILE), _SIGNAL_BYTES).decode()
        except (OSError, ValueError) as failure:
            log.debug("cannot read %s: %s", store.path_of(SIGNAL_FILE), failure)
    recent.renew(signal)
    newest = recent.read(COMMITLOG.name, store.delta(COMMITLOG).newest)
    store.cache.put(("log at the last cycle",), (newest.identity,), True)
