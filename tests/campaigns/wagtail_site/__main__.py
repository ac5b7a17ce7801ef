"""Creates the project, changes only its settings, and runs ``editor.py`` beside a worker.

It does so twice: with ``on_commit`` on an embedded store, and with ``outbox`` on a server that is killed meanwhile.
Needs Wagtail, psycopg and PostgreSQL.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from sqlalchemy import make_url

from tests.campaigns.wagtail_site.editor import KILL_STORE, OPTION_VARIABLE, START_STORE
from tests.support.databases import PostgreSQL
from tests.support.embedded import end_servers
from tests.support.processes import NodeProcess

EDITOR = str(Path(__file__).resolve().with_name("editor.py"))
RUN_EDITOR = f"import runpy; runpy.run_path({EDITOR!r}, run_name='__main__')"
MANAGE = [sys.executable, "manage.py"]

SETTINGS = """
INSTALLED_APPS += ["django.contrib.postgres", *{apps!r}]
INSTALLED_APPS = list(dict.fromkeys(INSTALLED_APPS))
DATABASES["default"] = dict(
    ENGINE="django.db.backends.postgresql",
    HOST={url.host!r},
    PORT={url.port!r},
    NAME={url.database!r},
    USER={url.username!r},
    ATOMIC_REQUESTS=True,
)
TASKS = dict(
    default=dict(BACKEND="recipes.integrations.django.TaskBackend", OPTIONS=dict(endpoints={store!r}, {option}=True))
)
"""

APPS = {
    "on_commit": ["recipes.integrations.django"],
    "outbox": ["recipes.integrations.django", "recipes.integrations.django.outbox"],
}
"""By the option of the backend."""


def run_site(database: PostgreSQL, store: str, option: str, actions: Mapping[str, Callable[[], object]]) -> None:
    """Create a site on a new database, and run the editor. A line of its output may request one of the actions."""
    with TemporaryDirectory() as folder:
        start = [Path(sys.executable).with_name("wagtail"), "start", "mysite", "."]
        subprocess.run(start, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        url = make_url(database.create_database())
        with open(Path(folder, "mysite/settings/base.py"), "a") as settings:
            settings.write(SETTINGS.format(apps=APPS[option], url=url, store=store, option=option))
        subprocess.run([*MANAGE, "migrate", "--verbosity=0"], cwd=folder, check=True)
        with subprocess.Popen([*MANAGE, "kvworker"], cwd=folder) as worker:
            try:
                run_editor(folder, option, actions)
            finally:
                worker.terminate()


def run_editor(folder: str, option: str, actions: Mapping[str, Callable[[], object]]) -> None:
    command = [*MANAGE, "shell", "--verbosity=0", "-c", RUN_EDITOR]
    environment = os.environ | {OPTION_VARIABLE: option}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=folder, env=environment, **pipes) as editor:
        for line in editor.stdout:
            print(line, end="", flush=True)
            if action := actions.get(line.strip()):
                action()
                print("done", file=editor.stdin, flush=True)
    if editor.returncode:
        sys.exit(f"the editor has failed with {option}=True")


def main() -> None:
    if PostgreSQL.program() is None:
        sys.exit(f"PostgreSQL was not found: on Debian, install {PostgreSQL.PACKAGE}")
    with PostgreSQL() as database:
        with TemporaryDirectory() as folder:
            store = Path(folder, "data").resolve()
            try:
                run_site(database, f"embedded:{store}", "on_commit", {})
            finally:
                end_servers(store)
        with NodeProcess() as node:
            run_site(database, node.endpoint, "outbox", {KILL_STORE: node.kill, START_STORE: node.start})


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    main()
