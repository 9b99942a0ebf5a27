"""`make airflow-demo`: run the DAGs on the sample broker store in a local Airflow.

It runs in Airflow's own Python, starts Airflow's services, ingests a broker's directory, waits for the DAG runs that
follow from that, and shows their results. On a terminal, or with --keep, Airflow stays up until Ctrl-C.
"""

import argparse
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

PROJECT = Path(__file__).resolve().parent.parent
AIRFLOW = str(PROJECT / "scripts" / "airflow.sh")
HOME = Path(os.environ.get("AIRFLOW_HOME") or PROJECT / ".airflow")
# Every run replaces this directory, so it is not under demo/, where users keep files of their own.
DEMO = "build/airflow-demo"
SAMPLE = "src/commitlake/sample"
STORE = f"{DEMO}/store"
DAGS = ("ingest", "dispatch", "deliver", "transactions", "consume", "maintain", "quality")
# Long enough for a cold start of Airflow on a small machine, followed by a Spark job.
TIMEOUT_SECONDS = 300
ENDED = ("success", "failed")


def main() -> None:
    options = argparse.ArgumentParser(description="Run the DAGs on a sample store in a local Airflow.")
    options.add_argument("--keep", action="store_true", help="stay up until Ctrl-C, also without a terminal")
    options.add_argument(
        "--port", type=int, default=8080, help="port of the Airflow UI; a free one is chosen if it is in use"
    )
    given = options.parse_args()
    # Clean up on SIGTERM as on Ctrl-C, so that no Airflow process is left running.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    extract_sample_broker()
    try:
        with airflow(free_port(given.port)) as api:
            succeeded = tour(api)
            if given.keep or sys.stdout.isatty():
                say(f"\nAirflow stays up at {api.base_url}; Ctrl-C stops it.")
                signal.pause()
    except KeyboardInterrupt:
        return
    sys.exit(0 if succeeded else 1)


def extract_sample_broker() -> None:
    shutil.rmtree(PROJECT / DEMO, ignore_errors=True)
    shutil.unpack_archive(PROJECT / SAMPLE / "broker.tar.gz", PROJECT / DEMO / "broker")


def tour(api: httpx.Client) -> bool:
    """Trigger the DAGs and show their results; returns whether all runs succeeded."""
    tracker = RunTracker(api)
    say("\n# Import a broker's directory, which creates the store.")
    tracker.trigger("ingest", {"import_from": f"{DEMO}/broker/store"})
    say("\n# Enable dispatch. Its scheduled run catches up.")
    unpause(api, "dispatch")
    tracker.next_run("dispatch", "scheduled")
    say("\n# Ingest a message file. The append triggers dispatch.")
    tracker.trigger("ingest", {"input": f"{SAMPLE}/messages.jsonl"})
    tracker.next_run("dispatch", "asset_triggered")
    say("\n# Wait for the next scheduled deliver run, which appends due messages and triggers dispatch.")
    unpause(api, "deliver")
    tracker.next_run("deliver", "scheduled")
    pause(api, "deliver")
    tracker.next_run("dispatch", "asset_triggered")
    say("\n# Validate the store and write the report.")
    tracker.trigger("quality", {"out": f"{DEMO}/report.html"})
    say(f"\nThe store is in {STORE}, and the report in {DEMO}/report.html.")
    return all(state == "success" for state in tracker.runs.values())


@contextmanager
def airflow(port: int) -> Iterator[httpx.Client]:
    """Run Airflow's API server, scheduler and DAG processor on loopback for the duration of the block."""
    url = f"http://127.0.0.1:{port}"
    env = {
        **os.environ,
        "AIRFLOW__API__BASE_URL": url,
        "AIRFLOW_VAR_COMMITLAKE": json.dumps({"store": STORE}),
    }
    say("creating Airflow's database")
    HOME.mkdir(parents=True, exist_ok=True)
    log = HOME / "demo.log"
    with log.open("w") as output:

        def command(*words: str) -> list[str]:
            return [AIRFLOW, *words]

        for words in (("db", "migrate"), ("pools", "import", "dags/pools.json")):
            if subprocess.run(command(*words), env=env, cwd=PROJECT, stdout=output, stderr=output).returncode:
                sys.exit(f"error: airflow {' '.join(words)} failed; see {log}")
        say("starting Airflow")
        # Separate process groups keep Ctrl-C from reaching the services, which this program stops itself.
        services = [
            subprocess.Popen(
                command(*words), env=env, cwd=PROJECT, stdout=output, stderr=output, start_new_session=True
            )
            for words in (
                ("api-server", "--port", str(port)),
                ("scheduler", "--skip-serve-logs"),
                ("dag-processor",),
            )
        ]
        try:
            yield signed_in(url, services, log)
        finally:
            say("stopping Airflow")
            stop(services)


def signed_in(url: str, services: list[subprocess.Popen[bytes]], log: Path) -> httpx.Client:
    """Wait until Airflow has started and parsed the DAGs, and return an API client."""
    api = httpx.Client(base_url=url, timeout=30)

    def is_up() -> bool:
        dead = [service.args for service in services if service.poll() is not None]
        if dead:
            sys.exit(f"error: Airflow did not start; see {log}")
        try:
            health = api.get("/api/v2/monitor/health").json()
        except httpx.HTTPError, ValueError:
            return False
        return all(health[service]["status"] == "healthy" for service in ("scheduler", "dag_processor"))

    wait("Airflow", is_up)
    password = json.loads((HOME / "simple_auth_manager_passwords.json.generated").read_text())["admin"]
    token = api.post("/auth/token", json={"username": "admin", "password": password}).json()["access_token"]
    api.headers["Authorization"] = f"Bearer {token}"
    wait("the DAGs", lambda: all(api.get(f"/api/v2/dags/{dag}").is_success for dag in DAGS))
    for dag in DAGS:
        pause(api, dag)
    for dag in ("ingest", "quality"):
        unpause(api, dag)
    say(f"Airflow is up: {url}, user admin, password {password}")
    return api


def stop(services: list[subprocess.Popen[bytes]]) -> None:
    for service in services:
        if service.poll() is None:
            os.killpg(service.pid, signal.SIGTERM)
    for service in services:
        try:
            service.wait(timeout=20)
        except subprocess.TimeoutExpired:
            os.killpg(service.pid, signal.SIGKILL)


def pause(api: httpx.Client, dag: str, is_paused: bool = True) -> None:
    api.patch(f"/api/v2/dags/{dag}", json={"is_paused": is_paused}).raise_for_status()


def unpause(api: httpx.Client, dag: str) -> None:
    pause(api, dag, is_paused=False)


class RunTracker:
    """Triggers and awaits DAG runs, and records their final states."""

    def __init__(self, api: httpx.Client) -> None:
        self.api = api
        self.earlier = {(dag, run) for dag in DAGS for run in self._runs(dag)}
        self.runs: dict[tuple[str, str], str] = {}

    def trigger(self, dag: str, params: dict[str, str]) -> None:
        """Start a run, wait for its end, and show it."""
        say(f"$ scripts/airflow.sh dags trigger {dag} --conf '{json.dumps(params)}'")
        asked = self.api.post(f"/api/v2/dags/{dag}/dagRuns", json={"logical_date": None, "conf": params})
        self._show(dag, asked.raise_for_status().json()["dag_run_id"])

    def next_run(self, dag: str, run_type: str) -> None:
        """Wait for the first run of that type not seen yet, and show it."""

        def new() -> list[str]:
            known = self.earlier | self.runs.keys()
            return [run for run in self._runs(dag) if run.startswith(run_type) and (dag, run) not in known]

        self._show(dag, wait(f"a run of {dag}", new)[0])

    def _runs(self, dag: str) -> list[str]:
        newest = {"order_by": "-run_after", "limit": 100}
        found = self.api.get(f"/api/v2/dags/{dag}/dagRuns", params=newest).raise_for_status().json()
        return [run["dag_run_id"] for run in reversed(found["dag_runs"])]

    def _show(self, dag: str, run_id: str) -> None:
        path = f"/api/v2/dags/{dag}/dagRuns/{run_id}"

        def state() -> str | None:
            now = self.api.get(path).raise_for_status().json()["state"]
            return now if now in ENDED else None

        self.runs[dag, run_id] = wait(f"the end of {dag} {run_id}", state)
        say(f"{dag}: {self.runs[dag, run_id]}")
        for task in self.api.get(f"{path}/taskInstances").json()["task_instances"]:
            if task["state"] != "skipped":
                say(f"  {task['task_id']}: {task['state']} {self._result(path, task)}")

    def _result(self, path: str, task: dict[str, Any]) -> str:
        where = f"{path}/taskInstances/{task['task_id']}/xcomEntries/return_value"
        answer = self.api.get(where, params={"map_index": task["map_index"]})
        return str(answer.json()["value"]) if answer.is_success else ""


def wait(what: str, probe: Callable[[], Any]) -> Any:
    """Poll `probe` until it returns a value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (found := probe()):
        if time.monotonic() > deadline:
            sys.exit(
                f"error: timed out after {TIMEOUT_SECONDS} s waiting for {what}; see {HOME}/demo.log and {HOME}/logs"
            )
        time.sleep(1)
    return found


def free_port(wanted: int) -> int:
    for port in (wanted, 0):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return int(probe.getsockname()[1])
    sys.exit("error: no port of 127.0.0.1 is free")


def say(text: str) -> None:
    print(text, flush=True)


if __name__ == "__main__":
    main()
