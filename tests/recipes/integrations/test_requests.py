"""What only requests has: files as bodies, a raw stream, and the retries of urllib3."""

from __future__ import annotations

import gc
import io
from collections.abc import Callable, Iterator

import pytest
import requests
import urllib3

from recipes import Ejection, sync
from recipes.integrations.requests import Adapter
from tests.recipes.integrations.backends import Backend
from tests.recipes.integrations.conftest import register
from tests.support.processes import refusing_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow

URL = "http://payments/"
Open = Callable[..., requests.Session]
Start = Callable[..., Backend]


@pytest.fixture
def session_for(cluster: sync.Client) -> Iterator[Open]:
    """Registers addresses and returns a session, in which the first failure ejects an instance."""
    view = sync.Registry(cluster).discover("payments", ejection=Ejection(failures=1))
    with requests.Session() as session:

        def start(*addresses: str) -> requests.Session:
            register(cluster, *addresses)
            session.mount("http://", Adapter(cluster, services=[view.open()]))
            return session

        yield start
    view.close()


def test_requests_adapter_uploads_files_and_buffers_unchanged(session_for: Open, backend: Start) -> None:
    good = backend()
    session = session_for(f"127.0.0.1:{refusing_port()}", good.address)
    for body in (io.BytesIO(b"body"), io.StringIO("body"), bytearray(b"body"), memoryview(b"body")):
        assert session.post(f"{URL}moved", data=body).status_code == 200
    assert [body for *_, body in good.received] == [b"body"] * 8


def test_requests_unreadable_upload_file_does_not_count_toward_ejection(
    session_for: Open, backend: Start, caplog: pytest.LogCaptureFixture
) -> None:
    class Unreadable(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            raise OSError("the disk failed")

    with pytest.raises(requests.ConnectionError, match="the disk failed"):
        session_for(backend().address).put(URL, data=Unreadable(b"body"))
    assert "ejecting" not in caplog.text


def test_requests_truncated_raw_stream_counts_toward_ejection(
    session_for: Open, backend: Start, caplog: pytest.LogCaptureFixture
) -> None:
    response = session_for(backend("truncate").address).get(URL, stream=True)
    with response, pytest.raises(urllib3.exceptions.ProtocolError):
        response.raw.read()
    assert "ejecting" in caplog.text


def test_requests_adapter_does_not_resend_a_sent_post_after_an_earlier_failed_connect(
    session_for: Open, backend: Start
) -> None:
    good = backend()
    session = session_for(backend("drop").address, good.address)
    try:
        session.get(f"http://127.0.0.1:{refusing_port()}/")
    except requests.ConnectionError:
        with pytest.raises(requests.ConnectionError, match="aborted"):
            session.post(URL)
    assert good.received == []


def test_requests_adapter_does_not_repeat_exhausted_urllib3_status_retries(session_for: Open, backend: Start) -> None:
    failing = backend("503")
    session = session_for(failing.address, backend().address)
    session.get_adapter(URL).max_retries = urllib3.Retry(1, status_forcelist=[503])
    with pytest.raises(requests.exceptions.RetryError):
        session.get(URL)
    assert len(failing.received) == 2


def test_requests_adapter_follows_a_redirect_with_an_undecodable_body(session_for: Open, backend: Start) -> None:
    instance = backend()
    session = session_for(instance.address)
    for base in (f"http://{instance.address}/", URL):
        assert session.get(f"{base}not-gzip/moved").url == f"{base}target"


def test_abandoned_requests_stream_stops_counting_as_outstanding(cluster: sync.Client, backend: Start) -> None:
    register(cluster, backend().address)
    with sync.Registry(cluster).discover("payments") as view, requests.Session() as session:
        session.mount("http://", Adapter(cluster, services=[view]))
        response = session.get(URL, stream=True)
        assert view._inner._outstanding == {"0": 1}
        connection = response.raw.connection
        del response
        gc.collect()
        connection.close()
        until(lambda: view._inner._outstanding == {})


def test_requests_adapter_fails_over_a_post_on_connection_refused_without_reading_tracebacks(
    session_for: Open, backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.integrations.requests.raised_in", lambda *_: False)
    assert session_for(f"127.0.0.1:{refusing_port()}", backend().address).post(URL).ok


@pytest.mark.parametrize("status", ["departed", "draining"])
def test_requests_adapter_closes_only_the_idle_sockets_of_departed_instances(
    cluster: sync.Client, backend: Start, status: str
) -> None:
    old, new = backend(), backend()
    register(cluster, old.address)
    with sync.Registry(cluster).discover("payments") as view, requests.Session() as session:
        session.mount("http://", Adapter(cluster, services=[view]))
        in_flight, finished = (session.get(URL, stream=True) for _ in range(2))
        busy, idle = (response.raw.connection.sock for response in (in_flight, finished))
        assert finished.text == old.address
        cluster.put("services/payments/0", {"address": old.address, "status": "draining"})
        if status == "departed":
            cluster.delete("services/payments/0")
        cluster.put("services/payments/1", {"address": new.address})
        until(lambda: [instance.address for instance in view.available] == [new.address])
        assert session.get(URL).text == new.address
        assert (idle.fileno() < 0) == (status == "departed")
        assert in_flight.text == old.address
        del in_flight, finished
        gc.collect()
        assert (busy.fileno() < 0) == (status == "departed")
        cluster.put("services/payments/2", {"address": old.address, "status": "down"})
        until(lambda: any(instance.id == "2" for instance in view.instances))
        session.get(URL)
        assert len(set(new.peers)) == 1
