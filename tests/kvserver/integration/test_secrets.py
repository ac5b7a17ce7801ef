"""No password and no token stands anywhere but in its owner's hands: a canary in each, and a search for them."""

from __future__ import annotations

import http.client
import json
import re
from pathlib import Path

import bcrypt
import pytest

from tests.kvserver.integration.secret_search import forms, stored
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow

FIRST, SECOND, WRONG, MISSPELT = (f"canary-{number}-Zq7pX4vB" for number in range(4))


class Gateway:
    """Calls the JSON gateway, and keeps all answers that are errors."""

    def __init__(self, node: NodeProcess) -> None:
        self._port = node.port
        self.errors: list[bytes] = []

    def post(self, path: str, body: object, token: str = "") -> dict[str, object]:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=30)
        try:
            headers = {"Authorization": token} if token else {}
            connection.request("POST", f"/v3/{path}", body if isinstance(body, str) else json.dumps(body), headers)
            response = connection.getresponse()
            answer = response.read()
        finally:
            connection.close()
        if response.status != 200:
            self.errors.append(answer)
        found: dict[str, object] = json.loads(answer)
        return found

    def get(self, path: str) -> bytes:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=30)
        try:
            connection.request("GET", path)
            return connection.getresponse().read()
        finally:
            connection.close()


@pytest.mark.processes
def test_no_secret_appears_in_files_logs_metrics_or_responses(tmp_path: Path) -> None:
    flags = ["--bcrypt-cost=4", "--log-level=debug", "--metrics=extensive"]
    node = NodeProcess(data_dir=tmp_path / "data", args=flags)
    with node:
        gateway = Gateway(node)
        gateway.post("auth/user/add", {"name": "root", "password": FIRST})
        gateway.post("auth/user/add", {"name": "root", "password": FIRST})
        gateway.post("auth/user/add", f'{{"name": "x", "password": "{MISSPELT}", "options": 7}}')
        gateway.post("auth/user/add", {"name": "x", "password": MISSPELT * 4})
        gateway.post("auth/user/grant", {"user": "root", "role": "root"})
        gateway.post("auth/enable", {})
        tokens = [str(gateway.post("auth/authenticate", {"name": "root", "password": FIRST})["token"])]
        gateway.post("auth/authenticate", {"name": "root", "password": WRONG})
        gateway.post("auth/authenticate", {"name": "nosuch", "password": WRONG})
        gateway.post("auth/user/changepw", {"name": "root", "password": SECOND}, tokens[0])
        gateway.post("kv/put", {"key": "YQ=="}, tokens[0])
        tokens.append(str(gateway.post("auth/authenticate", {"name": "root", "password": SECOND})["token"]))
        gateway.post("kv/put", {"key": "YQ=="}, tokens[1])
        gateway.post("kv/put", {"key": "!"}, tokens[1])
        gateway.post("maintenance/defragment", {}, tokens[1])
        assert len(gateway.errors) >= 6
        pages = [gateway.get(path) for path in ("/metrics", "/health", "/version")]
        node.stop()
        log = node.log_path.read_bytes()
    places = {"the log": log, "pages": b"".join(pages), "errors": b"".join(gateway.errors), **stored(node.data_dir)}
    assert b"canary" not in places["pages"]
    kept = b"".join(places.values())
    hashes = re.findall(rb"\$2b\$04\$[./\w]{53}", kept)
    assert any(bcrypt.checkpw(SECOND.encode(), one) for one in hashes), "it searches where passwords would stand"
    assert any(hash_.hex().encode() in kept for hash_ in hashes), "and in the snapshot"
    for secret in (FIRST, SECOND, WRONG, MISSPELT, *tokens):
        for form in forms(secret):
            assert [place for place, data in places.items() if form in data] == [], secret
