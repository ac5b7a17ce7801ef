"""The samples that write to a database under a lock commit before the lock is released."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker

from recipes.sync import Lock, RWLock, Service
from recipes.testing import EmbeddedNode
from tests.docs.guides.reader import sections
from tests.support.waiting import SECONDS_MAX, until
from tests.tools.pages import CODE, REFERENCE, ROOT

# Django's settings are global, so the site runs in a process of its own.
DJANGO_SITE = """
import sys
import django
from django.conf import settings
from django.db import connection, models
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from recipes.sync import Lock, Service

database = {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "ATOMIC_REQUESTS": True}}
settings.configure(SECRET_KEY="test", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, DATABASES={{"default": database}})
django.setup()
svc = Service("bank", endpoints=sys.argv[1])

class Account(models.Model):
    name = models.TextField()
    balance = models.IntegerField()

    class Meta:
        app_label = "bank"

with connection.schema_editor() as editor:
    editor.create_model(Account)
Account.objects.create(name="ada", balance=100)

{sample}

def commit(commit=connection.commit):
    print("locked" if Lock(svc.client, "locks/accounts/ada").holder() else "unlocked")
    commit()

connection.commit = commit
urlpatterns = [path("<name>", deposit)]
print(Client().post("/ada").status_code, Account.objects.get().balance)
"""


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"

    name: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


def sample(page: Path, section: str) -> str:
    [code] = [code for kind, code in CODE.findall(sections(page)[f"{page.stem}#{section}"]) if kind in ("py", "python")]
    return str(code)


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with EmbeddedNode() as node:
        yield node.endpoint


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(not find_spec("django"), reason="no Django")
def test_django_view_commits_while_it_holds_its_lock(endpoint: str) -> None:
    site = DJANGO_SITE.format(sample=sample(ROOT / "docs/how-to/use-with-django.md", "locks-in-transactions"))
    output = subprocess.check_output([sys.executable, "-c", site, endpoint], text=True, timeout=SECONDS_MAX)
    assert output.split() == ["locked", "200", "110"]


@pytest.mark.parametrize("section", ["locks-and-database-transactions", "fence-a-transaction"])
def test_sqlalchemy_transaction_begins_and_commits_inside_its_lock(endpoint: str, tmp_path: Path, section: str) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'bank.db'}", poolclass=NullPool)
    Base.metadata.create_all(engine)
    sessions = sessionmaker(engine)
    with sessions.begin() as session:
        session.add(Account(name="ada", balance=100))

    is_locked = []
    with Service("bank", endpoints=endpoint) as svc:
        lock = Lock(svc.client, "locks/accounts/ada")
        for step in ("after_begin", "after_commit"):
            event.listen(sessions, step, lambda *_: is_locked.append(lock.holder() is not None))
        names: dict[str, Any] = {"svc": svc, "sessions": sessions, "Account": Account, "Base": Base}
        exec(sample(REFERENCE / "locks.md", section), names)
        Base.metadata.create_all(engine)
        names["deposit"]("ada")
    assert is_locked == [True, True]
    with sessionmaker(engine)() as session:
        assert session.get_one(Account, "ada").balance == 110


def test_lock_of_all_accounts_excludes_the_lock_of_one_in_both_directions(endpoint: str, monkeypatch) -> None:
    monkeypatch.setenv("KVCTL_ENDPOINTS", endpoint)
    with Service("bank", endpoints=endpoint) as svc:
        other = RWLock(svc.client, "locks/all-accounts")
        admitted = []

        def try_both_sides(*_: object) -> None:
            for side in (other.read_lock(), other.write_lock()):
                admitted.append(side.try_acquire() is not None and side.release())

        # The sample prints a line inside each of its two blocks.
        names: dict[str, Any] = {"print": try_both_sides}
        exec(sample(ROOT / "docs/tutorials/locks.md", "lock-all-accounts-or-one"), names)
    assert admitted == [True, False, False, False]


def test_locked_handler_can_commit_under_the_guides_hook(endpoint: str, tmp_path: Path) -> None:
    page = (ROOT / "docs" / "how-to" / "background-tasks.md").read_text(encoding="utf-8")
    hook = page.partition("## Application context and database sessions")[2].partition("```py\n")[2].partition("```")[0]
    engine = create_engine(f"sqlite:///{tmp_path}/bank.db", poolclass=NullPool)
    Base.metadata.create_all(engine)
    session = scoped_session(sessionmaker(engine))
    svc = Service("bank", endpoints=endpoint, namespace=f"{tmp_path.name}/")
    exec(hook, {"svc": svc, "Session": session})

    @svc.task(max_tries=1)
    def open_account() -> None:
        session.add(Account(name="ada", balance=0))

    @svc.task(max_tries=1)
    @svc.locked("locks/ada", timeout=SECONDS_MAX)
    def deposit() -> None:
        session.get_one(Account, "ada").balance += 10
        session.commit()

    with svc:
        for task in (open_account, deposit):
            job = task.enqueue()
            until(lambda task=task, job=job: task.status(job) is None)
    with session() as reader:
        assert reader.get_one(Account, "ada").balance == 10
