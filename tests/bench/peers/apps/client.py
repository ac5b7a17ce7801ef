"""``python -m client APP FUNCTION``: repeats a function on one thread. ``python -m client APP fill N``: a backlog."""

import sys
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

from tally import count

FILLING_THREADS = 4


def main(name: str, function: str, tasks: str = "") -> None:
    app = import_module(name)
    if function != "fill":
        operation = getattr(app, function)
        while True:
            count(operation() or 1)
    elif hasattr(app, "fill"):
        app.fill(int(tasks))
    else:
        with ThreadPoolExecutor(FILLING_THREADS) as threads:
            list(threads.map(lambda _: app.enqueue(), range(int(tasks))))


if __name__ == "__main__":
    main(*sys.argv[1:])
