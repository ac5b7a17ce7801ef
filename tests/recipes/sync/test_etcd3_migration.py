"""The right column of the migration table in docs/etcd-client.md runs, and does what the left one does."""

from __future__ import annotations

import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from recipes import sync
from recipes.sync import Client, Put, Version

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


def test_every_code_example_in_the_etcd3_migration_guide_runs(endpoint: str, namespace: str) -> None:
    rows = re.findall(r"(?m)^\| `.*?\.(\w+)\(.*` \| `(.*)` \|$", PAGE.read_text())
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
