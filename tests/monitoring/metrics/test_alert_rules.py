"""The packaged alert rules and the exposition, checked by promtool."""

import json
import re
import subprocess
from dataclasses import replace

import numpy as np
import prometheus_client
import pytest
from prometheus_client.openmetrics.exposition import generate_latest

from commitlake.pipelines.messaging.consume.statistics import CallDurations, CallStatistics
from commitlake.pipelines.monitoring.metrics import gateway_metrics
from commitlake.pipelines.monitoring.metrics.endpoint import registry_of
from commitlake.pipelines.monitoring.metrics.gauges import GAUGES, gauges
from commitlake.pipelines.monitoring.metrics.job_metrics import call_metrics
from commitlake.pipelines.monitoring.metrics.readings import Backlog, StoreReadings
from tests.conftest import PROJECT, run_job
from tests.prerequisites import install

pytestmark = pytest.mark.slow  # the first run installs promtool

NOW_MS = 1_200_000
OLD = Backlog(3, NOW_MS - 7_200_000)
HEALTHY = StoreReadings(
    NOW_MS, 9, Backlog(), Backlog(1, NOW_MS + 1), Backlog(), [("g", "T", 5)], [("g", 0)],
    [("deliver", "failed", 1), ("deliver", "ok", 2)], archive_losses=[("T", 0, None), ("U", 4, -86_400_000)],
    proofs=[("/lake/canal", "shop.orders", -20 * 86_400_000, 14 * 86_400_000)],
    complete=[("lake.orders", "ok", 1), ("lake.loading", "inexact", None)], group_successes={"g": NOW_MS},
    rejected_messages=1, quarantined_files=0, kept_files=Backlog(2, NOW_MS - 2_000),
    slaves=[("1", 5, NOW_MS)], body_errors=[("/lake/orders", "T", -86_400_000)],
)  # fmt: skip
FAILING = StoreReadings(
    -NOW_MS, 9, OLD, OLD, OLD, [("g", 'T"\n', 20_000)], [("g", 1)], [("deliver", "failed", 2), ("deliver", "ok", 1)],
    [("/lake/orders", "T", Backlog(3, -NOW_MS - 7_200_000))], archive_losses=[("T", 4, 0)],
    feed_tables=[("/lake/canal", "shop.orders", "inexact", 1)],
    proofs=[("/lake/canal", "shop.orders", -8 * 86_400_000, 86_400_000)], complete=[("lake.orders", "ok", -7_200_000)],
    slaves=[("1", 5, -NOW_MS)], body_errors=[("/lake/orders", "T", 0)], inexact=["lake.orders"],
    group_successes={"g": 0}, rejected_messages=2, quarantined_files=1, oldest_unread=[("g", "T", 0)],
    failing_checks=[("billing", 2)],
    kept_files=Backlog(3, -NOW_MS - 7_200_000), retention_waits=[("g", "T", -2 * NOW_MS)],
)  # fmt: skip


@pytest.fixture(scope="module")
def promtool():
    install("promtool")
    path = subprocess.check_output([PROJECT / "scripts" / "promtool.sh"], text=True).strip()

    def run(*arguments, stdin=None):
        return subprocess.run([path, *arguments], input=stdin, capture_output=True, text=True, check=False)

    return run


@pytest.fixture
def rules(tmp_path):
    assert run_job(["metrics", "--alert-rules", str(tmp_path / "alerts.yml")]).exit_status == 0
    return tmp_path / "alerts.yml"


def exposition(readings):
    return generate_latest(registry_of(lambda: gauges(readings))).decode()


def test_rules_are_valid_and_use_existing_metrics(promtool, rules):
    checked = promtool("check", "rules", rules)
    assert checked.returncode == 0, checked
    assert set(re.findall(r"commitlake_(\w+)", rules.read_text())) <= {
        *GAUGES,
        *(f"gateway_{name}" for name in gateway_metrics.GAUGES),
    }


def test_exposition_passes_lint(promtool):
    checked = promtool("check", "metrics", stdin=exposition({"a": HEALTHY, "b": FAILING}))
    assert checked.returncode == 0, checked


@pytest.mark.parametrize(("due_ms", "seconds"), [(None, 0.0), (NOW_MS - 13_000, 13.0)])
def test_held_timer_has_its_age(due_ms, seconds):
    text = exposition({"a": replace(HEALTHY, held_due_ms=due_ms)})
    assert f'commitlake_inbox_held_timer_age_seconds{{broker_name="a"}} {seconds}' in text


def test_served_counters_pass_lint(promtool):
    calls = {"g": CallStatistics(1, 1, CallDurations.of(np.array([0.2, 3.0])))}
    served = prometheus_client.generate_latest(registry_of(lambda: call_metrics("a", calls))).decode()
    checked = promtool("check", "metrics", stdin=served)
    assert (checked.returncode, 'le="0.5"} 1.0' in served) == (0, True), checked


def test_hold_alerts_after_an_hour_at_the_same_message(promtool, rules, tmp_path):
    def case(values, minutes, fires):
        series = 'commitlake_consumer_held_queue_offset{group="g",topic="T",queue_id="0"}'
        check = {
            "expr": 'count(ALERTS{alertname="CommitlakeGroupHeld",alertstate="firing"})',
            "eval_time": f"{minutes}m",
            "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
        }
        return {
            "interval": "1m",
            "input_series": [{"series": series, "values": values}],
            "promql_expr_test": [check],
        }

    cases = [case("0+0x70", 55, False), case("0+0x70", 62, True), case("0+1x70", 62, False)]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(rules)], "tests": cases}))
    checked = promtool("test", "rules", tmp_path / "test.yml")
    assert checked.returncode == 0, checked


def test_alerts_fire_only_for_an_unhealthy_store(promtool, rules, tmp_path):
    def case(readings, firing):
        samples = [line.rsplit(" ", 1) for line in exposition(readings).splitlines() if line[0] != "#"]
        return {
            "interval": "1m",
            "input_series": [
                {"series": series, "values": f"{1 if 'rejected' in series else value} {value}+0x29"}
                for series, value in samples
            ],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "20m",
                    "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing],
                }
            ],
        }

    alerts, absent = set(re.findall(r"alert: (\w+)", rules.read_text())), {"CommitlakeMetricsAbsent"}
    alerts.remove("CommitlakeGroupHeld")  # it takes an hour, and has its own test
    cases = [case({"a": HEALTHY}, ()), case({"a": FAILING}, alerts - absent), case({}, absent)]
    once = replace(FAILING, proofs=[("/lake/canal", "shop.orders", -90 * 86_400_000, None)])
    cases.append(case({"a": once}, alerts - absent - {"CommitlakeFeedTableUnproved"}))
    for period_ms, firing in ((None, ()), (86_400_000, ["CommitlakeFeedTableUnproved"])):
        never = replace(HEALTHY, proofs=[*HEALTHY.proofs, ("/lake/canal", "shop.carts", None, period_ms)])
        cases.append(case({"a": never}, firing))
    cases.append(case({"a": HEALTHY}, ["CommitlakeTransactionStuck"]))
    gateway = 'commitlake_gateway_oldest_open_transaction_age_seconds{instance="gateway"}'
    cases[-1]["input_series"].append({"series": gateway, "values": "3601+0x30"})
    (tmp_path / "cases.json").write_text(json.dumps({"rule_files": [str(rules)], "tests": cases}))
    checked = promtool("test", "rules", tmp_path / "cases.json")
    assert checked.returncode == 0, checked


def test_a_store_that_stops_reporting_is_named_while_another_continues(promtool, rules, tmp_path):
    series = {
        'broker_name="running",instance="a"': "0+60x40",
        'broker_name="stopped",instance="b"': "0+60x10 stale",
        'broker_name="moved",instance="c"': "0+60x10 stale",
        'broker_name="moved",instance="d"': "_x11 660+60x29",
    }
    firing = 'count by (alertname, broker_name) (ALERTS{alertstate="firing"})'
    stopped = {"labels": '{alertname="CommitlakeMetricsAbsent", broker_name="stopped"}', "value": 1}
    case = {
        "interval": "1m",
        "input_series": [
            {"series": f"commitlake_metrics_timestamp_seconds{{{labels}}}", "values": values}
            for labels, values in series.items()
        ],
        "promql_expr_test": [
            {"expr": firing, "eval_time": "25m", "exp_samples": []},
            {"expr": firing, "eval_time": "26m", "exp_samples": [stopped]},
        ],
    }
    (tmp_path / "cases.json").write_text(json.dumps({"rule_files": [str(rules)], "tests": [case]}))
    checked = promtool("test", "rules", tmp_path / "cases.json")
    assert checked.returncode == 0, checked
