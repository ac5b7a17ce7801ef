"""The steps of the Django guide, as printed, in an empty directory."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.embedded import end_servers
from tests.support.library_warnings import NEW_STORE
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(not find_spec("django"), reason="no Django"),
    pytest.mark.only_warnings(NEW_STORE, "is SQLite, where concurrent transactions fail"),
]

GUIDE = Path(__file__).resolve().parents[2] / "docs/how-to/use-with-django.md"

HANGS_ONCE = """

@task(takes_context=True)
def hang_once(context):
    import pathlib, threading

    if context.attempt == 1:
        pathlib.Path("hanging").touch()
        threading.Event().wait()
    return context.attempt
"""

PRINT_RETURN_VALUE = """
import time
from shop import tasks

result = tasks.{task}.get_result({id!r})
while not result.is_finished:
    time.sleep(0.1)
    result.refresh()
print(result.return_value)
"""


class Project:
    """A directory in which the guide's commands run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.workers: list[subprocess.Popen[bytes]] = []
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self._environment = {**os.environ, "PATH": path, "KVCTL_COMMAND_TIMEOUT": "60s"}

    def type(self, line: str) -> str:
        return subprocess.check_output(shlex.split(line), cwd=self.directory, env=self._environment, text=True)

    def start(self, line: str) -> None:
        """Type a command that keeps running."""
        self.workers.append(subprocess.Popen(shlex.split(line), cwd=self.directory, env=self._environment))

    def append(self, name: str, text: str) -> None:
        with open(self.directory / name, "a") as file:
            file.write(text)

    def shell(self, code: str) -> str:
        """Run code in Django's shell, and return the last line of its output."""
        return self.type(shlex.join(["python", "manage.py", "shell", "-c", code])).splitlines()[-1]


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    project = Project(tmp_path)
    yield project
    for worker in project.workers:
        worker.kill()
        worker.wait()
    end_servers(tmp_path / "data")


def test_new_django_project_runs_its_first_task_and_survives_a_killed_worker(project: Project) -> None:
    introduction = GUIDE.read_text().partition("\n## ")[0]
    create, settings, tasks, use, enqueue = re.findall(r"```\w+\n(.*?)```", introduction, re.DOTALL)
    for line in create.splitlines():
        project.type(line)
    project.append("mysite/settings.py", settings)
    project.append("shop/tasks.py", tasks if find_spec("django.tasks") else tasks.replace("django.", "django_"))
    project.append("shop/tasks.py", HANGS_ONCE)
    migrate, start_worker = use.splitlines()

    project.type(migrate)
    project.start(start_worker)
    result_id = project.shell(enqueue)
    assert project.shell(PRINT_RETURN_VALUE.format(task="send_invoice", id=result_id)) == "sent invoice 7"

    result_id = project.shell("from shop.tasks import hang_once; print(hang_once.enqueue().id)")
    until((project.directory / "hanging").exists)
    project.workers[0].kill()
    project.start(start_worker)
    assert int(project.shell(PRINT_RETURN_VALUE.format(task="hang_once", id=result_id))) > 1
    project.workers[1].terminate()
    assert project.workers[1].wait(SECONDS_MAX) == 0
