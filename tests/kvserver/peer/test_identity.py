"""The headers of the peer handshake."""

from __future__ import annotations

import pytest

from kvserver.peer.identity import Identity
from kvserver.version import KVSERVER_VERSION

CALLER = Identity(0xC0FFEE, 1, ("http://127.0.0.1:2380",))
RECEIVER = Identity(0xC0FFEE, 2, ())


def test_handshake_names_the_release_of_the_caller() -> None:
    assert CALLER.headers(RECEIVER.member_id)["X-Kvserver-Release"] == KVSERVER_VERSION


@pytest.mark.parametrize("release", [None, "99.0.0"])
def test_caller_is_accepted_without_the_release_header_or_with_a_later_release(release: str | None) -> None:
    headers = CALLER.headers(RECEIVER.member_id)
    del headers["X-Kvserver-Release"]
    if release is not None:
        headers["X-Kvserver-Release"] = release
    assert RECEIVER.check(headers, is_removed=lambda _: False, agreed="").member_id == CALLER.member_id
