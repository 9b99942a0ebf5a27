"""The event loop of user code between its calls, with real clients and with gevent."""

import asyncio
import os
import re
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from commitlake.pipelines.engine.plugins import supervisor
from commitlake.pipelines.engine.plugins.awaiting import ThreadLoop, awaited
from commitlake.pipelines.engine.plugins.names import importable, resolve
from commitlake.pipelines.errors import BadInput
from tests.databases.servers import postgres_server
from tests.engine.plugins.own_process import OwnProcess
from tests.engine.plugins.user_code import Log
from tests.paths import PROJECT

APP = """
import asyncio, os, threading, time
from pathlib import Path
from tests.engine.plugins.user_code import Log

log, tasks = Log(Path(os.environ["HERE"])), set()

async def when(line, action):
    while line not in log.lines():
        await asyncio.sleep(0.01)
    action()

def later(line, action):
    tasks.add(asyncio.create_task(when(line, action)))

async def start_task():
    later("go", lambda: log.add("finished"))

async def start_blocking_task():
    later("go", lambda: (log.add("blocked"), threading.Event().wait()))

async def start_stopping_task():
    later("go", lambda: (asyncio.get_running_loop().stop(), later("go", lambda: log.add("finished"))))

def sees_a_loop():
    time.sleep(0.01)
    return asyncio._get_running_loop() is not None
"""
HTTP_APP = """
import aiohttp, os
from pathlib import Path
from tests.engine.plugins.user_code import Log

session = None

async def post():
    global session
    session = session or aiohttp.ClientSession()
    async with session.post(os.environ["URL"]) as response:
        return await response.text()

def block():
    log = Log(Path(os.environ["HERE"]))
    log.add("close")
    log.wait_for("closed")
"""
GEVENT_APP = f"""
from gevent import monkey
monkey.patch_all(thread=THREAD)
{APP}
barrier = threading.Barrier(4)

def meet():
    barrier.wait()
    return sees_a_loop()

async def in_executor():
    return await asyncio.to_thread(time.sleep, 0.01)

def start_thread():
    threading.Thread(target=lambda: (log.wait_for("go"), log.add("finished"))).start()

def hang():
    time.sleep(600)
"""
DJANGO_SETTINGS = """
import os
INSTALLED_APPS = ["shop"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "cdc", "HOST": "127.0.0.1",
    "PORT": os.environ["PORT"], "CONN_MAX_AGE": None, "OPTIONS": {"application_name": "listener"},
}}
"""
DJANGO_APP = """
from commitlake import Message
from shop import listeners

before = listeners.AsyncConnections().consume_message_before
hook, listen = lambda: before(None), lambda: listeners.look_up(Message(topic="orders", body=b"1"))
"""


@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize("start", ["start_task", "start_stopping_task"])
def test_background_task_finishes_between_calls(tmp_path, start, threads):
    with OwnProcess(tmp_path, APP) as process:
        process.call(start, threads=threads)
        Log(tmp_path).add("go")
        Log(tmp_path).wait_for("finished")
        assert process.call("sees_a_loop", threads=threads) == ["False"]


def test_background_task_gets_time_at_exit(tmp_path):
    source = f"""{APP}
from commitlake.pipelines.engine.plugins import child
child.TASK_EXIT_SECONDS = child.EXIT_SECONDS

async def start():
    tasks.add(asyncio.create_task(asyncio.sleep(0.2)))
    next(iter(tasks)).add_done_callback(lambda _: log.add("finished"))
"""
    with OwnProcess(tmp_path, source) as process:
        process.call("start")
    assert Log(tmp_path).lines() == ["finished"]


def test_task_that_blocks_the_idle_loop_ends_the_process_and_fails_no_call(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "GRACE_SECONDS", 0.5)
    with OwnProcess(tmp_path, APP, limit_seconds=0.5) as process:
        process.call("start_blocking_task")
        Log(tmp_path).add("go")
        Log(tmp_path).wait_for("blocked")
        assert (process.call("sees_a_loop", threads=2), process.ending is None) == ([], False)


def test_synchronous_code_may_run_the_loop_in_its_own_thread(tmp_path):
    source = f"""{APP}
loop = asyncio.get_event_loop()
threading.Timer(0.1, loop.run_forever).start()

def listen():
    return asyncio.run_coroutine_threadsafe(asyncio.sleep(0, "done"), loop).result()

def stop():
    loop.call_soon_threadsafe(loop.stop)
"""
    with OwnProcess(tmp_path, source) as process:
        assert process.call("listen") + process.call("listen") == ["done", "done"]
        process.call("stop")


@pytest.mark.parametrize(("threads", "is_loop_blocked"), [(1, False), (4, False), (1, True)])
def test_aiohttp_notices_that_the_server_has_closed_an_idle_connection(tmp_path, threads, is_loop_blocked):
    log = Log(tmp_path)

    def serve():
        for _ in range(2):
            with server.accept()[0] as connection:
                connection.recv(65_536)
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                log.wait_for("close")
                connection.shutdown(socket.SHUT_WR)
                if not is_loop_blocked:
                    connection.recv(1)  # until the client closes its end
            log.add("closed")

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        with OwnProcess(tmp_path, HTTP_APP, URL=f"http://127.0.0.1:{server.getsockname()[1]}") as process:
            assert process.call("post", threads=threads) == ["ok"]
            process.call("block") if is_loop_blocked else log.add("close")
            log.wait_for("closed")
            assert process.call("post", threads=threads) == ["ok"]


def test_driver_imports_a_module_that_looks_up_the_loop(tmp_path):
    (tmp_path / "loop_app.py").write_text("import asyncio; loop = asyncio.get_event_loop()")

    def check():
        assert resolve("--listener", "loop_app:loop") is ThreadLoop.current().loop
        with pytest.raises(RuntimeError):
            asyncio.get_event_loop()

    with importable([str(tmp_path)]), ThreadPoolExecutor(1) as thread:
        thread.submit(check).result()


def test_client_that_needs_a_running_loop_to_be_created_gets_advice(tmp_path):
    (tmp_path / "eager_app.py").write_text("import asyncio; asyncio.get_running_loop()")
    with importable([str(tmp_path)]), pytest.raises(BadInput, match="in the first call"):
        resolve("--listener", "eager_app:listen")


@pytest.mark.parametrize("patches_threads", [True, False])
def test_gevent_makes_concurrent_calls_that_see_no_loop(tmp_path, patches_threads):
    with OwnProcess(tmp_path, GEVENT_APP.replace("THREAD", str(patches_threads))) as process:
        assert process.call("meet", 8, threads=4) == ["False"] * 8


def test_async_code_works_with_gevent(tmp_path):
    with OwnProcess(tmp_path, GEVENT_APP.replace("THREAD", "True")) as process:
        assert process.call("in_executor") + process.call("in_executor", 2, threads=4) == ["None"] * 3


def test_greenlets_run_between_calls_and_have_time_limits(tmp_path):
    with OwnProcess(tmp_path, GEVENT_APP.replace("THREAD", "True"), limit_seconds=0.5) as process:
        process.call("start_thread")
        Log(tmp_path).add("go")
        Log(tmp_path).wait_for("finished")
        assert [each.is_timeout for each in process.call("hang", threads=4)] == [True]


def test_gevent_is_named_if_a_process_with_threads_cannot_take_its_patches(tmp_path):
    (tmp_path / "patching.py").write_text("from gevent import monkey; monkey.patch_all(); listen = print")
    driver = """
import threading, time
from commitlake.pipelines.engine.plugins.names import resolve
threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
resolve("--listener", "patching:listen")
"""
    done = subprocess.run([sys.executable, "-c", driver], cwd=tmp_path, capture_output=True, text=True)
    assert "cannot take gevent's patches" in done.stderr


def test_loop_is_closed_with_its_thread_but_not_by_a_fork():
    loops = []
    thread = threading.Thread(target=lambda: loops.append(ThreadLoop.current().loop))
    thread.start()
    thread.join()
    assert loops[0].is_closed()

    loop = ThreadLoop.current().loop
    if (pid := os.fork()) == 0:
        os._exit(loop.is_closed() or ThreadLoop.current().loop is loop)
    assert os.waitpid(pid, 0)[1] == 0
    assert awaited(loop.run_in_executor(None, int, "7")) == 7


@pytest.mark.slow
def test_async_django_recipe_survives_a_dropped_connection(tmp_path):
    page = (PROJECT / "docs" / "django.md").read_text()
    files = re.findall(r"^```python\n# (shop/\S+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    for name, text in (*files, ("mysite/settings.py", DJANGO_SETTINGS), ("shop/__init__.py", "")):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        with (tmp_path / name).open("a") as file:
            file.write(text)
    with postgres_server(tmp_path) as database:
        database.run("CREATE TABLE shop_order AS SELECT 1 AS id, '' AS paid_through")
        for threads in (1, 4):
            with OwnProcess(tmp_path, DJANGO_APP, PORT=str(database.port)) as process:
                results = []
                for number in range(4):
                    if number == 1:
                        assert database.run(
                            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity "
                            "WHERE application_name = 'listener'"
                        )
                    process.call("hook", threads=threads)
                    results += process.call("listen", threads=threads)
            success = "ConsumeStatus.CONSUME_SUCCESS"
            assert results == [success, "OperationalError", success, success]
