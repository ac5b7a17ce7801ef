"""Creates the project, changes only its settings, and runs ``editor.py`` beside a worker.

Needs Wagtail, a PostgreSQL driver, and PostgreSQL's programs on the PATH or where Debian installs them.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.embedded import end_servers

EDITOR = str(Path(__file__).resolve().with_name("editor.py"))
RUN_EDITOR = f"import runpy; runpy.run_path({EDITOR!r}, run_name='__main__')"

SETTINGS = """
INSTALLED_APPS += ["django.contrib.postgres", "recipes.integrations.django"]
INSTALLED_APPS = list(dict.fromkeys(INSTALLED_APPS))
DATABASES["default"] = dict(
    ENGINE="django.db.backends.postgresql", HOST={host!r}, NAME="postgres", USER="postgres", ATOMIC_REQUESTS=True
)
TASKS = dict(
    default=dict(BACKEND="recipes.integrations.django.TaskBackend", OPTIONS=dict(endpoints={store!r}, on_commit=True))
)
"""


@contextmanager
def postgresql() -> Iterator[str]:
    """Run a temporary server, and yield the directory of its socket."""
    pg_ctl = shutil.which("pg_ctl") or max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None)
    if pg_ctl is None:
        sys.exit("pg_ctl was not found: install PostgreSQL, and add its programs to the PATH")
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL does not run as root
    with TemporaryDirectory() as folder:
        if user:
            shutil.chown(folder, user)

        def control(*arguments: str) -> None:
            subprocess.run([pg_ctl, "--silent", "-D", "data", *arguments], cwd=folder, user=user, check=True)

        control("init", "-o", "--username=postgres --auth=trust --encoding=UTF8 --no-locale --no-sync")
        control("start", "--log=log", "-o", f"-F -h '' -k {folder}")
        try:
            yield folder
        finally:
            control("stop")


def main() -> None:
    with postgresql() as host, TemporaryDirectory() as folder:
        store = Path(folder, "data").resolve()
        manage = [sys.executable, "manage.py"]
        run = partial(subprocess.run, cwd=folder, check=True)
        run([Path(sys.executable).with_name("wagtail"), "start", "mysite", "."], stdout=subprocess.DEVNULL)
        with open(Path(folder, "mysite/settings/base.py"), "a") as settings:
            settings.write(SETTINGS.format(host=host, store=f"embedded:{store}"))
        try:
            run([*manage, "migrate", "--verbosity=0"])
            with subprocess.Popen([*manage, "kvworker"], cwd=folder) as worker:
                try:
                    run([*manage, "shell", "--verbosity=0", "-c", RUN_EDITOR])
                finally:
                    worker.terminate()
        finally:
            end_servers(store)


if __name__ == "__main__":
    main()
