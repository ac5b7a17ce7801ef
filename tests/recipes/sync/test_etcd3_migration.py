"""The right column of each migration table in docs/etcd-client.md runs, and does what the left one does."""

from __future__ import annotations

import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from recipes import sync
from recipes.sync import Client, Election, Put, Session, Version

PAGE = Path(__file__).resolve().parents[3] / "docs" / "etcd-client.md"

CHECKS = {
    "client": "assert kv.get('a/1') is None",
    "put": "assert kv.get('a/1').text == 'x'",
    "get": "assert (item.value, item.text, item.version) == (b'x', 'x', 1)",
    "get_prefix": "assert [item.key for item in items] == ['a/1']",
    "put_if_not_exists": "assert kv.get('b').text == 'x'",
    "replace": "assert kv.get('b').text == 'y'",
    "transaction": "assert kv.get('branch').text == 'otherwise'",
    "lease": "assert lease in kv.leases()",
    "refresh": "assert kv.get('c').lease_id == lease; kv.revoke_lease(lease); assert kv.get('c') is None",
    "watch_prefix": "kv.put('a/2', 'x'); assert events.next(timeout=30).key == 'a/2'",
    "lock": "assert Lock(kv, 'job').try_acquire() is None",
    "delete_prefix": "assert kv.range('a/', prefix=True).count == 0",
}
"""By python-etcd3 method: what holds after its row has run, or in place of the row's ``...``."""

KAZOO_CHECKS = {
    "zk.create": "assert kv.get('workers/7').lease_id == session.lease_id",
    "DataWatch": "kv.put('mode', 'fast'); assert events.next(timeout=30).text == 'fast'",
    "ChildrenWatch": "assert list(workers) == ['workers/7']",
    "Party": "assert [item.key for item in kv.range('groups/', prefix=True)] == ['groups/crawlers/ada']",
    "Election": "assert terms",
}
"""The same for each row of the table for kazoo, by the name that begins it."""


def section(heading: str) -> str:
    return PAGE.read_text().partition(f"\n## {heading}")[2].partition("\n## ")[0]


def test_every_code_example_in_the_etcd3_migration_guide_runs(endpoint: str, namespace: str) -> None:
    rows = re.findall(r"(?m)^\| `.*?\.(\w+)\(.*` \| `(.*)` \|$", section("Migrate from python-etcd3"))
    assert {method for method, _ in rows} == set(CHECKS)
    with ExitStack() as stack:
        connect = partial(Client, namespace=namespace, timeout=30)
        names = {name: getattr(sync, name) for name in sync.__all__} | {
            "Client": lambda _: stack.enter_context(connect(endpoint)),
            "when": [Version("missing") > 0],
            "then": [Put("branch", "then")],
            "otherwise": [Put("branch", "otherwise")],
        }
        for method, code in rows:
            exec(code.replace("...", CHECKS[method]) if "..." in code else f"{code}\n{CHECKS[method]}", names)


def test_every_code_example_in_the_kazoo_migration_guide_runs(endpoint: str, namespace: str) -> None:
    rows = re.findall(r"(?m)^\| `([\w.]+)\(.*` \| `(.*)` \|$", section("Migrate from kazoo"))
    assert {name for name, _ in rows} == set(KAZOO_CHECKS)
    with Client(endpoint, namespace=namespace, timeout=30) as kv, Session(kv, ttl=600) as session:
        terms, elections = [], []

        def election(*arguments) -> Election:
            elections.append(Election(*arguments))
            return elections[-1]

        def plan(leadership) -> None:
            terms.append(leadership.fencing_token)
            elections[-1].stop()

        names = {name: getattr(sync, name) for name in sync.__all__}
        names |= {"kv": kv, "session": session, "Election": election, "plan": plan, "terms": terms}
        for name, code in rows:
            check = KAZOO_CHECKS[name]
            exec(code.replace("...", check) if "..." in code else f"{code}\n{check}", names)
