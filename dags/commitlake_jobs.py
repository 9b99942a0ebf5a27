"""The operator, params and assets that all commitlake DAGs share.

DAGs refer to jobs by name, so Airflow needs neither commitlake nor Spark in its own environment. A run takes its arguments
from its params, falling back to the Airflow Variable `commitlake`, a JSON object with the same keys:

    airflow variables set commitlake '{"store": "hdfs:///stores/orders", "profile": "conf/orders.conf"}'

Its key `dags` has params by DAG id, which take precedence over those for all DAGs:

    airflow variables set commitlake '{"store": "hdfs:///stores/orders", "dags": {"tick": {"more": "--no-maintain"}}}'
"""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from airflow.providers.apache.spark.operators.spark_submit import SparkSubmitOperator
from airflow.sdk import Asset, AssetAlias, Connection, Param
from airflow.sdk.exceptions import AirflowException, AirflowFailException, AirflowSkipException

from commitlake_location import Installation, locate

# Exit statuses that a retry cannot fix, with advice for the operator.
PERMANENT_FAILURES = {
    2: "invalid arguments or input; fix them before retrying",
    3: "an invariant of the store is violated; see the report",
}

# Options for which a DAG supplies a value even if the user gives none. One in `more` replaces it, since a job refuses two.
REPLACEABLE_OPTIONS = frozenset({"--every", "--for", "--group", "--on-bad"})

# Events are emitted through aliases, because a plain outlet would also fire for every idle run.
LOG, LOG_GREW = Asset("commitlake-log"), AssetAlias("commitlake-log-grew")
QUEUES, QUEUES_GREW = Asset("commitlake-queues"), AssetAlias("commitlake-queues-grew")
ASSET_TRIGGERS = {
    LOG_GREW.name: (
        LOG,
        ("appended", "messages", "delivered", "committed", "rolled_back", "checked", "discarded",
         "sent_back", "dead_lettered", "redriven", "hurried", "rolled", "revived", "archived"),
    ),
    # A mirror and a sync dispatch the messages that they append.
    QUEUES_GREW.name: (QUEUES, ("queue_entries", "messages", "archived")),
}  # fmt: skip


def text(description: str, **more: Any) -> Param:
    """Return a string param. Its default is empty, because any other value would override the Variable."""
    return Param("", type="string", description=description, **more)


SHARED_PARAMS = {
    "store": text("Path or URI of the store. Default: from the Variable commitlake."),
    "profile": text(
        "Spark profile: spark-conf/NAME.conf, or a file that the Variable allows. Default: from the Variable."
    ),
    "connection": text("Id of the Spark connection. Default: from the Variable, or spark_default."),
    "more": text("Additional command-line arguments for the job. In the Variable, set it under `dags`."),
}

ROCKETMQ_PARAMS = {
    "namesrv": text("HOST:PORT of the cluster's name servers or remoting proxy."),
    "rocketmq_connection": text(
        "Id of a connection whose login and password are the access key and secret key."
    ),
}

EVERY_DAG: dict[str, Any] = {
    "start_date": datetime(2026, 1, 1, tzinfo=UTC),
    # Each run processes the whole backlog, so catch-up runs would be idle.
    "catchup": False,
    # Concurrent runs are safe, but would only compete for the same work.
    "max_active_runs": 1,
    "tags": ["commitlake"],
    "default_args": {
        # The pool limits memory use, since each task is a Spark driver. Correctness does not depend on it.
        "pool": "commitlake",
        "retries": 2,
        "retry_delay": timedelta(seconds=30),
        "retry_exponential_backoff": 2,
        "max_retry_delay": timedelta(minutes=10),
        # Runs are sequential, so a hung task would block all later ones. This leaves time for a large import or rebuild.
        "execution_timeout": timedelta(hours=12),
    },
}


# Jinja expressions for the Variable, and for its params of the running DAG.
_VARIABLE = "var.json.get('commitlake', {})"
_OF_DAG = f"{_VARIABLE}.get('dags', {{}}).get(dag.dag_id, {{}})"


def given(name: str, default: str = "") -> str:
    """Return a template for the run's param, falling back to the Variable `commitlake` and then to `default`.

    The Variable's value for this DAG takes precedence over its value for all DAGs, even if it is empty.
    """
    shared = f"{_VARIABLE}.get('{name}', '{default}')"
    return f"{{{{ params.get('{name}') or {_OF_DAG}.get('{name}', {shared}) }}}}"


def own_param(name: str) -> str:
    """Return a Jinja expression for a param that does not fall back to the Variable's value for all DAGs."""
    return f"(params.get('{name}') or {_OF_DAG}.get('{name}', ''))"


def given_for_store(name: str) -> str:
    """Like `given`, for a setting that belongs to the Variable's store. A run for another store does not inherit it."""
    return (
        f"{{% set known = {_VARIABLE} %}}{{% set own = {_OF_DAG} %}}"
        "{% set own_store = own.get('store', known.get('store')) %}{% set store = params.get('store') or own_store %}"
        f"{{% set shared = known.get('{name}', '') if store == known.get('store') else '' %}}"
        f"{{{{ params.get('{name}') or (own.get('{name}', shared) if store == own_store else shared) }}}}"
    )


def is_true(template: str) -> str:
    """Return a template for a flag that is passed if another template renders as `true`, in any case."""
    return f"{{% set value %}}{template}{{% endset %}}{{{{ value | lower == 'true' }}}}"


def unless_more(options: Sequence[str], expression: str) -> str:
    """Return a template that is empty if `more` has one of the options, and otherwise renders a Jinja expression."""
    has_option = " or ".join(f"'{option}' in more" for option in options)
    return f"{{% set more %}}{given('more')}{{% endset %}}{{{{ '' if {has_option} else ({expression}) }}}}"


# What the DAGs `cycle` and `tick` have in common.
CYCLE_PARAMS = {
    "consumers": text("A TOML file with a table [groups.NAME] per consumer group."),
    "inbox": text("The directory to which producers write their messages."),
    "checker": text("GROUP=MODULE:NAME of the function that resolves a producer group's open transactions."),
    "producer_group": text("Check only this producer group's transactions; * for all groups."),
    "outcomes": text(
        "A file with unique_key and state columns, used instead of a checker. Needs producer_group."
    ),
}
CYCLE_OPTIONS = {
    "--consumers": given_for_store("consumers"),
    "--inbox": given_for_store("inbox"),
    "--checker": given("checker"),
    "--outcomes": given("outcomes"),
    "--producer-group": given("producer_group"),
}

# The store that the scheduled runs of `dispatch` cover.
DEFAULT_STORE = (
    f"{{% set known = {_VARIABLE} %}}"
    "{{ known.get('dags', {}).get('dispatch', {}).get('store', known.get('store', '')) }}"
)
# Renders as a JSON list of the profiles that the Variable allows in addition to the bundled ones. Those of all DAGs
# count, because an event passes its DAG's profile on to `dispatch`.
PROFILES = (
    f"{{% set known = {_VARIABLE} %}}{{% set all = namespace(profiles=[]) %}}"
    "{% for each in [known] + known.get('dags', {}).values() | list %}"
    "{% set all.profiles = all.profiles + [each.get('profile')] + each.get('profiles', []) %}"
    "{% endfor %}{{ all.profiles | select | unique(true) | list | tojson }}"
)


class Job(SparkSubmitOperator):
    """Runs a commitlake job with spark-submit, and returns its result line as a dictionary.

    Args:
        job: The job's name, which is also the default task id.
        options: Templated option values. Those that render empty are omitted.
        flags: Options without a value. Each is passed if its value is, or renders as, True.
        only_with: A template. The task is skipped if it renders empty.
        rocketmq_connection: A template for the id of the connection that has a RocketMQ cluster's keys.
        mysql_connection: The same for a MySQL account.
        outlets: LOG_GREW or QUEUES_GREW, which receive an event if the job or an earlier try may have added rows.
    """

    template_fields = (
        *SparkSubmitOperator.template_fields,
        "store",
        "options",
        "flags",
        "more",
        "only_with",
        "rocketmq_connection",
        "mysql_connection",
        "profiles",
        "default_store",
        "_conn_id",
    )
    ui_color = "#e5f0ea"

    def __init__(
        self,
        *,
        job: str,
        task_id: str | None = None,
        options: dict[str, str] | None = None,
        flags: dict[str, str | bool] | None = None,
        only_with: str = "always",
        rocketmq_connection: str = "",
        mysql_connection: str = "",
        store: str = given("store"),
        profile: str = given("profile", "spark-conf/local.conf"),
        connection: str = given("connection", "spark_default"),
        more: str = given("more"),
        **kwargs: Any,
    ) -> None:
        super().__init__(
            task_id=task_id or job,
            name=f"commitlake {job}",
            properties_file=profile,
            conn_id=connection,
            # The task needs the driver's exit status and result file. The driver itself holds little data.
            deploy_mode="client",
            **kwargs,
        )
        self.job = job
        self.store = store
        self.flags = flags or {}
        self.options = options or {}
        self.more = more
        self.only_with = only_with
        self.rocketmq_connection = rocketmq_connection
        self.mysql_connection = mysql_connection
        self.profiles = PROFILES
        self.default_store = DEFAULT_STORE

    def execute(self, context: Any) -> dict[str, Any]:
        if not self.only_with:
            raise AirflowSkipException("The param that this task needs is not set.")
        expect_profile(self.properties_file, json.loads(self.profiles))
        if not self.store:
            raise AirflowFailException(
                "There is no store; set the param `store`, or a default for all runs: `airflow variables set commitlake "
                """'{"store": "hdfs:///stores/orders"}'`."""
            )
        target = {"store": self.store, "profile": self.properties_file, "connection": self._conn_id}
        installation = locate()
        with TemporaryDirectory() as directory, chdir(installation.working_directory):
            result_file = Path(directory, "result.json")
            self._prepare_submission(installation, [*self.arguments(), "--result-path", str(result_file)])
            try:
                # On a Kubernetes connection, the provider passes env_vars only to a driver pod, which client mode lacks.
                secrets = rocketmq_keys(self.rocketmq_connection) | mysql_account(self.mysql_connection)
                with environment({**(self.env_vars or {}), **secrets}):
                    super().execute(context)
            except AirflowException as failure:
                # A failed job also writes a result line, with its counts or error code.
                if result_file.exists():
                    context["ti"].xcom_push(
                        "return_value", json.loads(result_file.read_text(encoding="utf-8"))
                    )
                raise explained(failure) from failure
            result: dict[str, Any] = json.loads(result_file.read_text(encoding="utf-8"))
        self._emit_events(context, result, target)
        return result

    def _prepare_submission(self, installation: Installation, arguments: list[str]) -> None:
        """Point the operator at the job's script, Spark and jars. This runs on the worker, never during DAG parsing."""
        try:
            submission = installation.submission(self.job, arguments, self.properties_file)
        except subprocess.CalledProcessError as failure:
            raise task_failure(failure.stderr, failure.returncode) from failure
        self.application, self.application_args = submission["application"], submission["arguments"]
        self.properties_file = submission["properties_file"]
        self._spark_binary = self._spark_binary or submission["spark_submit"]
        self.conf = {**submission["conf"], **(self.conf or {})}
        self.env_vars = {**submission["env"], **(self.env_vars or {})}

    def arguments(self) -> list[str]:
        """Return the job's arguments, except --result-path."""
        more = shlex.split(self.more)
        replaced = REPLACEABLE_OPTIONS.intersection(word.partition("=")[0] for word in more)
        options = [(name, value) for name, value in self.options.items() if value and name not in replaced]
        return [
            "--store",
            self.store,
            *(word for option in options for word in option),
            *(flag for flag, enabled in self.flags.items() if str(enabled) == "True"),
            *more,
        ]

    def _emit_events(self, context: Any, result: dict[str, Any], target: dict[str, Any]) -> None:
        # run_cycle nests the counts of each step.
        steps = [result, *(counts for counts in result.values() if isinstance(counts, dict))]
        for alias in self.outlets:
            asset, counts = ASSET_TRIGGERS[alias.name]
            # A failed task emits no event, although it may have committed, and its repetition then finds nothing to do.
            is_retry = context["ti"].try_number > 1
            # Only events lead `dispatch` to another store, so each run also announces the appends of failed earlier runs.
            needs_event = asset is LOG and self.store != self.default_store
            if is_retry or needs_event or any(step.get(count) for step in steps for count in counts):
                context["outlet_events"][alias].add(asset, extra=target)


@contextmanager
def environment(variables: Mapping[str, Any]) -> Iterator[None]:
    """Set environment variables for the processes that this task starts."""
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update({name: str(value) for name, value in variables.items()})
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def rocketmq_keys(connection_id: str) -> dict[str, str]:
    """Return a connection's login, password and extra `security_token` as the job's environment variables.

    They stay out of the operator's `env_vars`, which appear in Airflow's UI, and on YARN and Kubernetes in arguments.
    """
    if not connection_id:
        return {}
    connection = Connection.get(connection_id)
    return {
        "ROCKETMQ_ACCESS_KEY": connection.login or "",
        "ROCKETMQ_SECRET_KEY": connection.password or "",
        "ROCKETMQ_SECURITY_TOKEN": connection.extra_dejson.get("security_token", ""),
    }


def mysql_account(connection_id: str) -> dict[str, str]:
    """Like `rocketmq_keys`, for the account of `sync --snapshot`."""
    if not connection_id:
        return {}
    connection = Connection.get(connection_id)
    return {"MYSQL_USER": connection.login or "", "MYSQL_PASSWORD": connection.password or ""}


# The only event keys that are passed to a job. Users can create events, so other keys must not become arguments.
EVENT_KEYS = ("store", "profile", "connection")


def stores_of(events: Iterable[Any]) -> list[dict[str, str]]:
    """Return the store, Spark profile and connection named by each Airflow asset event, without duplicates.

    >>> from types import SimpleNamespace as Event
    >>> by_hand = Event(extra={"store": "/a", "more": "--listener os:abort"})
    >>> stores_of([by_hand, Event(extra={"store": "/a"}), Event(extra=None), Event(extra={"store": 7})])
    [{'store': '/a'}]
    """
    extras = [event.extra if isinstance(event.extra, dict) else {} for event in events]
    found = [
        {name: extra[name] for name in EVENT_KEYS if isinstance(extra.get(name), str) and extra[name]}
        for extra in extras
    ]
    grown = {json.dumps(where, sort_keys=True) for where in found if "store" in where}
    return [json.loads(where) for where in sorted(grown)]


def expect_profile(profile: str, allowed: Iterable[str]) -> None:
    """Reject a Spark profile unless it is bundled or listed in the Airflow Variable, because a profile can run code.

    >>> expect_profile("spark-conf/local.conf", []), expect_profile("/etc/mine.conf", ["/etc/mine.conf"])
    (None, None)
    """
    own = [f"spark-conf/{file.name}" for file in sorted((locate().home / "spark-conf").glob("*.conf"))]
    if profile not in (*own, *allowed):
        raise AirflowFailException(
            f"The profile is {profile!r}; expected one of {', '.join([*own, *allowed])}. Allow others in the Variable: "
            """'{"profile": "default.conf", "profiles": ["other.conf"]}'."""
        )


def explained(failure: AirflowException) -> AirflowException:
    """Convert a spark-submit failure to the job's own error. Older Spark providers include only the exit status.

    >>> explained(AirflowException("Cannot execute: … Error code is: 2.\\nLast spark-submit output:\\nerror: no such topic"))
    AirflowFailException('no such topic (invalid arguments or input; fix them before retrying)')
    >>> explained(AirflowException("Cannot execute: … Error code is: 1."))
    AirflowException('Cannot execute: … Error code is: 1.')
    """
    status = re.search(r"Error code is: (\d+)", str(failure))
    output = str(failure).partition("Last spark-submit output:\n")[2] or str(failure)
    return task_failure(output, int(status[1]) if status else 1)


def task_failure(output: str, exit_status: int) -> AirflowException:
    """Return an exception with the last error in a command's output. It disables retries if they cannot succeed."""
    errors = re.findall(r"^error: (.*?)(?=^\{|\Z)", output, re.MULTILINE | re.DOTALL)
    message = errors[-1].strip() if errors else output
    if exit_status in PERMANENT_FAILURES:
        return AirflowFailException(f"{message} ({PERMANENT_FAILURES[exit_status]})")
    return AirflowException(message)
