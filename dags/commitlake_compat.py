"""Names that moved from Airflow's core to its task SDK after Airflow 3.1."""

try:
    from airflow.sdk.exceptions import AirflowException, AirflowFailException, AirflowSkipException
except ImportError:
    from airflow.exceptions import AirflowException, AirflowFailException, AirflowSkipException

try:
    from airflow.sdk import AssetOrTimeSchedule, CronTriggerTimetable
except ImportError:
    from airflow.timetables.assets import AssetOrTimeSchedule
    from airflow.timetables.trigger import CronTriggerTimetable

from inspect import signature

from airflow.sdk import BaseOperator

# retry_exponential_backoff is a multiplier in current releases, and a type-checked boolean in early ones.
_IS_BOOLEAN = signature(BaseOperator.__init__).parameters["retry_exponential_backoff"].default is False
DOUBLING_BACKOFF = True if _IS_BOOLEAN else 2

__all__ = [
    "DOUBLING_BACKOFF",
    "AirflowException",
    "AirflowFailException",
    "AirflowSkipException",
    "AssetOrTimeSchedule",
    "CronTriggerTimetable",
]
