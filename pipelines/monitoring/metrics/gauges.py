"""Define the Prometheus gauges and fill them with the values measured in a store."""

from collections.abc import Iterator, Mapping

from prometheus_client.core import GaugeMetricFamily

from commitlake.pipelines.monitoring.metrics.readings import Backlog, StoreReadings
from commitlake.pipelines.reading.query.holds import PAUSED

# Name -> (description, labels after `broker_name`). Prometheus reserves the label `job` for the scrape target.
GAUGES: Mapping[str, tuple[str, tuple[str, ...]]] = {
    "log_end_offset_bytes": ("Physical offset at which the commit log ends.", ()),
    "dispatch_lag_messages": ("Messages that await dispatch.", ()),
    "dispatch_lag_seconds": ("Age of the oldest message that awaits dispatch, or 0.", ()),
    "consumer_lag_messages": (
        "Dispatched messages that a group has not consumed. Cancelled ones count until it passes them.",
        ("group", "topic"),
    ),
    "consumer_skipped_messages": (
        "Retained messages that a group has passed without a call: cancelled, too_old, replaced, before its start, or "
        "by a reset; with fair_by also filtered. Absent for a reason without any.",
        ("group", "reason"),
    ),
    "consumer_oldest_unread_message_age_seconds": (
        "Age of the oldest dispatched message that a group has not consumed; with fair_by, that of its slowest key. "
        "Absent without lag.",
        ("group", "topic"),
    ),
    "retention_wait_seconds": (
        "How long a group's oldest unread message has outlived fileReservedTime. Absent unless retention waits for it.",
        ("group", "topic"),
    ),
    "consumer_last_success_timestamp_seconds": (
        "The time of the last progress of a group of the job that serves the metrics, or 0. Being idle counts, and a hung "
        "call freezes it.",
        ("group",),
    ),
    "consumer_paused": ("1 for a group whose consumption is disabled. Absent for other groups.", ("group",)),
    "consumer_held_until_timestamp_seconds": (
        "The end of the hold that a group's listener has asked for. Absent unless the group is held.",
        ("group",),
    ),
    "consumer_held_queue_offset": (
        "The queue offset of a message that has held its group. Absent once the group has passed it.",
        ("group", "topic", "queue_id"),
    ),
    "replica_lag_bytes": ("Bytes of a master's log that a slave has not acknowledged.", ("replica",)),
    "replica_last_report_timestamp_seconds": ("When a slave last reported to its master.", ("replica",)),
    "scheduled_messages": ("Delayed and timed messages that await delivery.", ()),
    "oldest_overdue_message_age_seconds": ("Time since the oldest undelivered message became due, or 0.", ()),
    "open_transactions": ("Half messages that are not committed, rolled back or discarded.", ()),
    "oldest_open_transaction_age_seconds": ("Age of the oldest open transaction, or 0.", ()),
    "failing_transaction_checks": (
        "Open transactions whose last check failed. Absent for a producer group without any.",
        ("producer_group",),
    ),
    "dead_letters": ("Dead letters that are neither redriven nor cancelled.", ("group",)),
    "rejected_messages": ("Input rows and inbox messages that are in the table rejected_messages.", ()),
    "inbox_quarantined_files": (
        "Files in the quarantine of the inbox of the job that serves the metrics.",
        (),
    ),
    "inbox_held_timer_age_seconds": (
        "How late the earliest timed message is that waits for the inbox's backlog, or 0.",
        (),
    ),
    "inbox_kept_files": ("Files that the inbox keeps until enough replicas have their messages.", ()),
    "inbox_oldest_kept_file_age_seconds": (
        "How long the inbox has kept its oldest unreplicated file, or 0.",
        (),
    ),
    "target_lag_messages": ("Messages that a materialized table has yet to process.", ("target", "topic")),
    "target_lag_seconds": (
        "Age of the oldest message that a materialized table lacks, or 0.",
        ("target", "topic"),
    ),
    "target_last_body_error_timestamp_seconds": (
        "When a materialized table last got a message that does not fit its schema. Absent if it never has.",
        ("target", "topic"),
    ),
    "table_complete_timestamp_seconds": (
        "The time through which a table of the lake is complete, or 0 if none can be proved.",
        ("table", "status"),
    ),
    "table_inexact": (
        "1 for a table of the lake that has lost, skipped or reordered messages. Absent for other tables.",
        ("table",),
    ),
    "feed_table_problems": (
        "Reasons why a table of a change feed may differ from its source. Absent for a table without any.",
        ("target", "table", "status"),
    ),
    "feed_table_last_proof_timestamp_seconds": (
        "When a table of a change feed was last found to equal its database. Absent if it never was.",
        ("target", "table"),
    ),
    "feed_table_verify_period_seconds": (
        "The period with which sync compares a table with its database. Absent if it never has.",
        ("target", "table"),
    ),
    "archive_lost_messages": (
        "Messages that a cluster lost or deleted before they were archived.",
        ("topic",),
    ),
    "archive_last_loss_timestamp_seconds": ("When such messages were last found to be missing.", ("topic",)),
    "archive_lag_messages": ("Messages of a cluster that awaited archiving at its last run.", ("topic",)),
    "oldest_incomplete_erasure_age_seconds": (
        "Age of the oldest erasure whose data a file still holds, or 0.",
        (),
    ),
    "job_last_success_timestamp_seconds": (
        "End of the last recorded successful run. Runs that write nothing are not recorded.",
        ("job_name",),
    ),
    "job_last_failure_timestamp_seconds": ("End of the last failed run.", ("job_name",)),
    "metrics_timestamp_seconds": ("When these metrics were read from the store.", ()),
}


def gauges(readings: Mapping[str, StoreReadings]) -> list[GaugeMetricFamily]:
    """Convert each broker's measured values to Prometheus gauges labelled with its name."""
    families = {
        name: GaugeMetricFamily(f"commitlake_{name}", description, labels=("broker_name", *labels))
        for name, (description, labels) in GAUGES.items()
    }
    for broker, store in readings.items():
        for name, *labels, value in sorted(_samples(store)):
            families[name].add_metric((broker, *labels), value)
    return list(families.values())


def _samples(store: StoreReadings) -> Iterator[tuple]:
    """Flatten one store's measured values into samples of the form (gauge name, label values..., value)."""

    def age_seconds(backlog: Backlog) -> float:
        return 0 if backlog.earliest_ms is None else max(0, store.read_ms - backlog.earliest_ms) / 1000

    yield "log_end_offset_bytes", store.log_end_offset
    yield "dispatch_lag_messages", store.undispatched.messages
    yield "dispatch_lag_seconds", age_seconds(store.undispatched)
    yield "scheduled_messages", store.scheduled.messages
    yield "oldest_overdue_message_age_seconds", age_seconds(store.scheduled)
    yield "open_transactions", store.transactions.messages
    yield "oldest_open_transaction_age_seconds", age_seconds(store.transactions)
    yield "oldest_incomplete_erasure_age_seconds", age_seconds(store.erasures)
    yield "metrics_timestamp_seconds", store.read_ms / 1000
    yield from (("consumer_lag_messages", *row) for row in store.consumer_lag)
    yield from (("consumer_skipped_messages", *row) for row in store.skipped)
    for group, topic, stored_ms in store.oldest_unread:
        yield "consumer_oldest_unread_message_age_seconds", group, topic, age_seconds(Backlog(1, stored_ms))
    for group, topic, since_ms in store.retention_waits:
        yield "retention_wait_seconds", group, topic, age_seconds(Backlog(1, since_ms))
    yield "rejected_messages", store.rejected_messages
    if store.quarantined_files is not None:
        yield "inbox_quarantined_files", store.quarantined_files
    if store.kept_files is not None:
        yield "inbox_kept_files", store.kept_files.messages
        yield "inbox_oldest_kept_file_age_seconds", age_seconds(store.kept_files)
        yield "inbox_held_timer_age_seconds", age_seconds(Backlog(1, store.held_due_ms))
    for group, succeeded_ms in store.group_successes.items():
        yield "consumer_last_success_timestamp_seconds", group, succeeded_ms / 1000
    for group, state in store.stopped_groups.items():
        if state.name == PAUSED:
            yield "consumer_paused", group, 1
        if state.held_until_ms is not None:
            yield "consumer_held_until_timestamp_seconds", group, state.held_until_ms / 1000
    for (group, topic, queue_id), offset in store.held_offsets.items():
        yield "consumer_held_queue_offset", group, topic, str(queue_id), offset
    for replica, lag_bytes, reported_ms in store.slaves:
        yield "replica_lag_bytes", replica, lag_bytes
        yield "replica_last_report_timestamp_seconds", replica, reported_ms / 1000
    yield from (("failing_transaction_checks", *row) for row in store.failing_checks)
    yield from (("dead_letters", *row) for row in store.dead_letters)
    for uri, topic, waiting in store.targets:
        yield "target_lag_messages", uri, topic, waiting.messages
        yield "target_lag_seconds", uri, topic, age_seconds(waiting)
    for uri, topic, error_ms in store.body_errors:
        yield "target_last_body_error_timestamp_seconds", uri, topic, error_ms / 1000
    for table, status, complete_ms in store.complete:
        yield "table_complete_timestamp_seconds", table, status, (complete_ms or 0) / 1000
    yield from (("table_inexact", table, 1) for table in store.inexact)
    yield from (("archive_lag_messages", *row) for row in store.archive_lag)
    for topic, messages, noticed_ms in store.archive_losses:
        yield "archive_lost_messages", topic, messages
        if noticed_ms is not None:
            yield "archive_last_loss_timestamp_seconds", topic, noticed_ms / 1000
    yield from (("feed_table_problems", *row) for row in store.feed_tables)
    for uri, table, proved_ms, period_ms in store.proofs:
        if proved_ms is not None:
            yield "feed_table_last_proof_timestamp_seconds", uri, table, proved_ms / 1000
        if period_ms is not None:
            yield "feed_table_verify_period_seconds", uri, table, period_ms / 1000
    for job, status, ended in store.jobs:
        yield f"job_last_{'success' if status == 'ok' else 'failure'}_timestamp_seconds", job, ended
