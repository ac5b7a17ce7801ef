"""The server of ``test_tornado_serve.py``: ``python -m tests.recipes.integrations.tornado_app MODE PORT PROCESSES``.

Files in the working directory control it: a request to ``/slow`` runs until ``released`` exists, and the start fails
while ``broken`` exists. The mode is ``serve``, or ``bare`` or ``forwarding`` for Tornado's own ``fork_processes``.
In the mode ``pool``, the application has processes, a thread and exit hooks of its own. In the mode ``finalizer``,
it has a thread that a finalizer of ``multiprocessing`` stops.
"""

import asyncio
import atexit
import logging
import multiprocessing
import multiprocessing.util
import os
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tornado.process import fork_processes
from tornado.web import Application, RequestHandler
from tornado.websocket import WebSocketHandler

from recipes import Service, sync
from recipes.integrations.tornado import serve
from tests.support.waiting import until

FORK = multiprocessing.get_context("fork")

logging.basicConfig(format="%(levelname)s %(name)s %(message)s")
svc = Service("shop", ttl=60, drain=float(os.environ.get("DRAIN", 120)))


@svc.resource
def database() -> Iterator[None]:
    if Path("broken").exists():
        raise LookupError("the database is missing")
    Path(f"started-{os.getpid()}").touch()
    yield


class Pid(RequestHandler):
    def get(self) -> None:
        self.write(str(os.getpid()))


class Slow(RequestHandler):
    async def get(self) -> None:
        async with svc.lock("locks/slow"):
            Path("began").touch()  # noqa: ASYNC240
            while not Path("released").exists():  # noqa: ASYNC110, ASYNC240
                await asyncio.sleep(0.02)
        self.write("finished")


class Stuck(RequestHandler):
    def get(self) -> None:
        Path("began").touch()
        time.sleep(600)


def compute() -> str:
    Path("began").touch()
    until(Path("released").exists)
    return "finished"


class Pooled(RequestHandler):
    async def get(self) -> None:
        self.write(await asyncio.wrap_future(self.settings["pool"].submit(compute)))


class Terminate(RequestHandler):
    def get(self) -> None:
        child = FORK.Process(target=time.sleep, args=(30,))
        child.start()
        child.terminate()
        child.join()
        self.write(str(child.exitcode))


class TerminatePool(RequestHandler):
    def get(self) -> None:
        others = set(FORK.active_children())
        with FORK.Manager() as manager, FORK.Pool(1) as pool:
            pid = pool.apply(os.getpid)
            children = {child.pid: child for child in set(FORK.active_children()) - others}
            for each in children:
                os.kill(each, signal.SIGTERM)
            assert manager.list([1]).pop() == 1
            assert pool.apply(os.getpid) == pid
            pool.apply_async(compute)
            until(Path("began").exists)
        self.write(str(children[pid].exitcode))


def wait_for_release(name: str) -> None:
    Path(f"waiting-{name}").touch()
    until(Path("released").exists)


def run_in_bare_fork(name: str) -> None:
    if (pid := os.fork()) == 0:
        wait_for_release(name)
        os._exit(0)
    assert os.waitpid(pid, 0) == (pid, 0)


class Report(FORK.Process):
    def run(self) -> None:
        run_in_bare_fork("grandchild")


class Children(RequestHandler):
    async def get(self) -> None:
        children = [FORK.Process(target=wait_for_release, args=("target",)), Report()]
        for child in children:
            child.start()
        await asyncio.to_thread(run_in_bare_fork, "bare")
        for child in children:
            child.join()
        self.write(str([child.exitcode for child in children]))


def run_drained_service(ready: Callable[[], None]) -> None:
    own = sync.Service("report")

    @own.resource
    def connection() -> Iterator[None]:
        yield
        Path("closed").touch()

    own.start()
    signal.raise_signal(signal.SIGTERM)
    until(lambda: own.health().draining)
    ready()
    until(lambda: False)


def chain_to_inherited_handler(ready: Callable[[], None]) -> None:
    def on_sigterm(*arguments: object) -> None:
        inherited(*arguments)
        os._exit(7)

    inherited = signal.signal(signal.SIGTERM, on_sigterm)
    ready()
    until(lambda: False)


class TerminateWhenReady(RequestHandler):
    async def get(self, target: str) -> None:
        ready = Path(f"ready-{target}")
        child = FORK.Process(target=globals()[target], args=(ready.touch,))
        await asyncio.to_thread(child.start)
        until(ready.exists)
        child.terminate()
        child.join()
        self.write(str(child.exitcode))


def record(event: str) -> None:
    with Path(f"exit-{os.getpid()}").open("a") as file:
        print(event, file=file)


def outlast_main_thread() -> None:
    threading.main_thread().join()
    record("thread")


def make_app_with_pool() -> Application:
    FORK.Process(target=time.sleep, args=(600,), daemon=True).start()
    threading.Thread(target=outlast_main_thread).start()
    atexit.register(record, "own hook")
    routes = [
        ("/pooled", Pooled),
        ("/terminate", Terminate),
        ("/terminate-pool", TerminatePool),
        (r"/terminate/(\w+)", TerminateWhenReady),
        ("/children", Children),
    ]
    return Application(routes, pool=ProcessPoolExecutor(1, FORK))


def make_app_with_finalizer() -> Application:
    stopping = threading.Event()
    multiprocessing.util.Finalize(None, stopping.set, exitpriority=0)
    threading.Thread(target=stopping.wait).start()
    atexit.register(record, "own hook")
    return Application()


async def run_bare() -> None:
    async with svc:
        await asyncio.Event().wait()


if __name__ == "__main__":
    mode, port, processes = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    if "DELAY" in os.environ:
        svc.register(port=port, drain=float(os.environ["DELAY"]))
    if mode == "serve":
        app = Application([("/", Pid), ("/slow", Slow), ("/stuck", Stuck), ("/socket", WebSocketHandler)])
        serve(svc, app, port=None if "DELAY" in os.environ else port, address="127.0.0.1", processes=processes)
        print("returned")
    elif mode == "pool":
        # Since Python 3.12, each fork of a process with threads emits this warning.
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")
        atexit.register(record, "parent's hook")
        serve(svc, make_app_with_pool, address="127.0.0.1", processes=processes)
    elif mode == "finalizer":
        serve(svc, make_app_with_finalizer, address="127.0.0.1", processes=processes)
    else:
        if mode == "forwarding":
            signal.signal(signal.SIGTERM, lambda *_: os.killpg(0, signal.SIGINT))
        fork_processes(processes)
        asyncio.run(run_bare())
