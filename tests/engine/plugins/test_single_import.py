"""A module that opens a port is copied, but only if a second import of it fails."""

import os
import socket
import sys
import uuid
from contextlib import ExitStack

import pytest

from commitlake.pipelines.engine.plugins import names
from commitlake.pipelines.engine.plugins.loading import load_function
from commitlake.pipelines.engine.plugins.names import is_named
from commitlake.pipelines.engine.plugins.notices import reported_to
from commitlake.pipelines.engine.plugins.ports import listening_ports
from commitlake.pipelines.engine.plugins.single_import import pickling_after_conflicts
from commitlake.pipelines.errors import BadInput
from tests.engine.plugins.own_process import OwnProcess
from tests.prerequisites import needs_linux
from tests.workflows.cycle.test_service import put, queue  # noqa: F401

RESOLVE = """
from commitlake.pipelines.engine.plugins.names import modules_from, resolve
with modules_from({directory!r}):
    resolve("-", {target!r})
"""
MODULE = """
import prometheus_client
from commitlake import ConsumeStatus
prometheus_client.start_http_server({port}, "127.0.0.1")
{more}
def listen(message):
    return {result}
"""


def module_with_a_port(directory, port=None, more="", result="ConsumeStatus.CONSUME_SUCCESS"):
    if port is None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
    name = f"app_{uuid.uuid4().hex}"
    (directory / f"{name}.py").write_text(MODULE.format(port=port, more=more, result=result))
    return name


@pytest.fixture(autouse=True)
def forget_ports(monkeypatch):
    monkeypatch.setattr(names, "_opened_ports", set())


def start_groups(directory, *modules):
    """Import each listener in its own process, or else here. Return the modules that were copied, and the warnings."""

    def start():
        with ExitStack() as processes:
            for target in (f"{name}:listen" for name in modules):
                if is_named(target):
                    source = RESOLVE.format(directory=str(directory), target=target)
                    processes.enter_context(OwnProcess(directory, source))
                else:
                    assert load_function("-", target).import_key is None

    warnings = []
    with reported_to(warnings.append):
        pickling_after_conflicts(start)
    return [name for name in modules if name in sys.modules], len(warnings)


def test_module_is_copied_only_after_a_conflict(tmp_path):
    name = module_with_a_port(tmp_path)
    assert start_groups(tmp_path, name) == ([], 0)
    assert start_groups(tmp_path, name, name) == ([name, name], 1)


def test_modules_that_import_the_same_port_are_both_copied(tmp_path):
    shared = module_with_a_port(tmp_path)
    users = [f"{shared}_{number}" for number in range(2)]
    for name in users:
        (tmp_path / f"{name}.py").write_text(f"import {shared}\ndef listen(message): pass")
    assert start_groups(tmp_path, *users) == (users, 2)


def test_conflict_remains_an_error_if_copying_cannot_help(tmp_path):
    uncopyable = module_with_a_port(tmp_path, more="import threading; lock = threading.Lock()", result="lock")
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        for name in (uncopyable, module_with_a_port(tmp_path, other_program.getsockname()[1])):
            with pytest.raises(BadInput, match="in use") as raised:
                start_groups(tmp_path, name, name)
            assert raised.value.code == "USER_CODE_IMPORT_FAILED"


@needs_linux
def test_only_listening_sockets_count_and_none_is_changed():
    before = listening_ports()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        socket.setdefaulttimeout(5)
        try:
            assert listening_ports() - before == {server.getsockname()[1]}
        finally:
            socket.setdefaulttimeout(None)
        assert (os.get_blocking(client.fileno()), client.send(b"still open")) == (True, 10)


@needs_linux
@pytest.mark.slow
def test_spark_task_copies_a_module_whose_port_the_driver_holds(queue, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.syspath_prepend(tmp_path)
    put(queue, "a")
    queue.dispatch()
    assert (
        queue.consume(group="g", topic="T", listener=f"{module_with_a_port(tmp_path)}:listen").consumed == 1
    )
