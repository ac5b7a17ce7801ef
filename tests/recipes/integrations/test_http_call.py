"""The same rules hold through every HTTP client."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trustme
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider

from recipes import Ejection, LeastOutstanding, sync
from tests.recipes.integrations.backends import LIBRARIES, Backend, Caller, calling
from tests.recipes.integrations.conftest import register
from tests.support.processes import refusing_port
from tests.support.telemetry import reset_providers

Start = Callable[..., Backend]
URL = "http://payments/charge?a=%26"

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("library", LIBRARIES)]


@pytest.fixture
def caller(library: str, cluster: sync.Client) -> Iterator[Caller]:
    with calling(library, cluster, ["listed"]) as opened:
        yield opened


@pytest.fixture
def _has_proxies_and_keepalive(library: str) -> None:
    if library == "tornado":
        pytest.skip("Tornado's client supports no proxy, and reuses no connection")


def test_http_calls_are_load_balanced_and_keep_their_url(caller: Caller, cluster: sync.Client, backend: Start) -> None:
    one, other = backend(), backend()
    register(cluster, one.address, other.address)
    assert [caller.send("GET", URL) for _ in range(2)] == [(200, one.address, URL), (200, other.address, URL)]
    assert caller.send("POST", "http://payments/moved", b"body") == (200, other.address, "http://payments/target")
    assert one.received == [("GET", "payments", "/charge?a=%26", b""), ("POST", "payments", "/moved", b"body")]
    assert other.received[-1] == ("POST", "payments", "/target", b"body")


def test_http_failed_connect_is_retried_for_any_method_and_body(
    caller: Caller, cluster: sync.Client, backend: Start
) -> None:
    good = backend()
    register(cluster, f"127.0.0.1:{refusing_port()}", "127.0.0.1:no-port", good.address)
    assert caller.send("POST", URL, iter([b"bo", b"dy"]))[:2] == (200, good.address)
    assert [body for *_, body in good.received] == [b"body"]


@pytest.mark.parametrize("failure", ["drop", "truncate"])
def test_http_failure_after_sending_is_retried_only_for_a_repeatable_request(
    caller: Caller, cluster: sync.Client, backend: Start, failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.integrations.aiohttp.BODY_WAIT_SECONDS", 60)
    bad, good = backend(failure), backend()
    register(cluster, bad.address, good.address)
    assert caller.send("PUT", URL, b"body")[:2] == (200, good.address)
    for method, body in (("POST", b"body"), ("PUT", iter([b"body"]))):
        assert caller.send("GET", URL)[1] == good.address
        with pytest.raises(caller.error):
            caller.send(method, URL, body)
    assert [method for method, *_ in bad.received] == ["PUT", "POST", "PUT"]
    assert [(method, body) for method, *_, body in good.received] == [("PUT", b"body"), ("GET", b""), ("GET", b"")]


@pytest.mark.usefixtures("_has_proxies_and_keepalive")
def test_stale_http_connection_to_the_only_instance_is_replaced(
    caller: Caller, cluster: sync.Client, backend: Start
) -> None:
    only = backend()
    register(cluster, only.address)
    caller.send("GET", URL)
    only.behavior = "drop-once"
    assert caller.send("GET", URL)[0] == 200
    assert only.peers[0] == only.peers[1] != only.peers[2]


def test_http_503_is_returned_and_ejects_the_instance_but_500_does_not_eject(
    caller: Caller, cluster: sync.Client, backend: Start
) -> None:
    register(cluster, backend("503").address, backend("500").address)
    assert [caller.send("GET", URL)[0] for _ in range(13)] == [503, 500] * 5 + [500] * 3


def test_http_client_passes_other_hosts_through_and_names_a_missing_service(caller: Caller, backend: Start) -> None:
    direct = backend()
    assert caller.send("GET", f"http://{direct.address}/")[1] == direct.address
    assert caller.send("GET", f"http://{direct.address.replace('127.0.0.1', 'legacy')}/")[1] == direct.address
    with pytest.raises(caller.connect_error, match=r"service 'payments' has no available instance.*DNS"):
        caller.send("GET", URL)
    with pytest.raises(caller.connect_error, match="service 'listed' has no available instance: 0 registered") as info:
        caller.send("POST", "http://listed/")
    assert "DNS" not in str(info.value)


@pytest.mark.usefixtures("_has_proxies_and_keepalive")
def test_http_proxy_from_the_environment_is_used_only_for_non_service_hosts(
    caller: Caller, cluster: sync.Client, backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy, instance = backend(), backend()
    monkeypatch.setenv("http_proxy", f"http://{proxy.address}")
    register(cluster, instance.address)
    assert caller.send("GET", URL)[1] == instance.address
    assert caller.send("GET", "http://elsewhere.invalid/")[1] == proxy.address


def test_streamed_http_response_counts_as_outstanding_until_closed(
    library: str, cluster: sync.Client, backend: Start
) -> None:
    register(cluster, backend().address)
    view = sync.Registry(cluster).discover("payments", strategy=LeastOutstanding())
    with view, calling(library, cluster, [view]) as caller:
        close = caller.stream("http://payments/endless")
        caller.send("POST", URL)
        assert view._inner._outstanding == {"0": 1}
        close()
        assert view._inner._outstanding == {}


def test_streaming_a_short_http_response_does_not_wait_for_its_stalled_body(
    caller: Caller, cluster: sync.Client, backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.integrations.aiohttp.BODY_WAIT_SECONDS", 0.01)
    stalling = backend("stall")
    register(cluster, stalling.address)
    close = caller.stream(URL)
    close()
    assert len(stalling.received) == 1


def test_truncated_http_download_counts_toward_ejection(
    library: str, cluster: sync.Client, backend: Start, caplog: pytest.LogCaptureFixture
) -> None:
    register(cluster, backend("truncate").address)
    view = sync.Registry(cluster).discover("payments", ejection=Ejection(failures=1))
    with view, calling(library, cluster, [view]) as caller, pytest.raises(caller.error):
        caller.download("http://payments/endless")
    assert "ejecting" in caplog.text


def test_custom_ejection_filter_sees_http_errors_but_not_the_callers_own_errors(
    library: str, cluster: sync.Client, backend: Start
) -> None:
    def failing() -> Iterator[bytes]:
        yield b"bo"
        raise OSError("the upload's source failed")

    register(cluster, backend("drop").address)
    asked: list[BaseException] = []
    view = sync.Registry(cluster).discover("payments", ejection=Ejection(is_failure=asked.append))
    with view, calling(library, cluster, [view]) as caller:
        with pytest.raises(caller.error) as dropped:
            caller.send("POST", URL)
        with pytest.raises(OSError):
            caller.send("POST", URL, failing())
    assert asked == [dropped.value]


def test_http_call_to_an_unregistered_port_of_a_service_uses_that_port_and_ejects_no_instance(
    library: str, cluster: sync.Client, backend: Start, caplog: pytest.LogCaptureFixture
) -> None:
    application = backend("503")
    metrics = backend("503")
    register(cluster, application.address)
    view = sync.Registry(cluster).discover("payments", ejection=Ejection(failures=1))
    with view, calling(library, cluster, [view]) as caller:
        for server in (metrics, application):
            assert "ejecting" not in caplog.text
            assert caller.send("GET", f"http://{server.address.replace('127.0.0.1', 'payments')}/")[1] == server.address
        assert "ejecting" in caplog.text
        assert caller.send("GET", "http://payments:80/")[1] == application.address


def test_tls_is_used_if_the_url_or_the_registered_address_asks_for_it(
    library: str, cluster: sync.Client, backend: Start, tmp_path: Path
) -> None:
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("payments", "billing").configure_cert(tls)
    secure = backend("ok", tls)
    register(cluster, f"https://{secure.address}")
    register(cluster, f"http://{secure.address}", service="billing")
    register(cluster, f"tls://{secure.address}", service="search")
    with calling(library, cluster, ca=str(tmp_path / "ca.pem")) as caller:
        assert caller.send("POST", URL) == (200, secure.address, URL)
        assert caller.send("POST", "https://billing/")[0] == 200
        with pytest.raises(caller.connect_error, match="is not usable: expected the scheme http or https"):
            caller.send("POST", "http://search/")
    assert [host for _, host, *_ in secure.received] == ["payments", "billing"]


def test_https_certificates_are_verified_against_the_service_name(
    library: str, cluster: sync.Client, backend: Start, tmp_path: Path
) -> None:
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    for service, name in (("payments", "payments"), ("billing", "127.0.0.1")):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        ca.issue_cert(name).configure_cert(tls)
        register(cluster, backend("ok", tls).address, service=service)
    with calling(library, cluster, ca=str(tmp_path / "ca.pem")) as caller:
        assert caller.send("GET", "https://payments/")[0] == 200
        with pytest.raises(caller.connect_error, match="not valid for 'billing'"):
            caller.send("GET", "https://billing/")


@pytest.mark.parametrize(("named", "other"), [("search", "payments"), ("search", "plain"), ("plain", "payments")])
def test_https_connection_is_reused_only_for_the_name_it_was_verified_for(
    library: str, cluster: sync.Client, backend: Start, tmp_path: Path, named: str, other: str
) -> None:
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1" if named == "plain" else named).configure_cert(tls)
    server = backend("ok", tls)
    hosts = {"search": "search", "payments": "payments", "plain": server.address}
    for service in ("search", "payments"):
        register(cluster, server.address, service=service)
    with calling(library, cluster, ["search", "payments"], ca=str(tmp_path / "ca.pem")) as caller:
        assert caller.send("GET", f"https://{hosts[named]}/")[0] == 200
        with pytest.raises(caller.connect_error, match="not valid for"):
            caller.send("POST", f"https://{hosts[other]}/")
    assert len(server.received) == 1


@pytest.mark.usefixtures("_has_proxies_and_keepalive")
def test_proxy_credentials_reach_only_the_proxy(
    library: str, cluster: sync.Client, backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The proxy closes each connection, because aiohttp 3.13.0 omits the credentials on a reused one.
    proxy = backend("close")
    instance = backend()
    monkeypatch.setenv("http_proxy", f"http://ada:secret@{proxy.address}")
    register(cluster, instance.address)
    with calling(library, cluster) as fresh:
        assert fresh.send("GET", "http://payments/moved")[1] == instance.address
        proxy.location = "http://payments/"
        assert fresh.send("GET", "http://elsewhere.invalid/moved")[1] == instance.address
        instance.location = "http://elsewhere.invalid/"
        assert fresh.send("GET", "http://payments/moved")[1] == proxy.address
        fresh.send("GET", URL, None, {"Proxy-Authorization": "Basic b3du"})
    assert instance.proxy_credentials == [None] * 5
    assert proxy.proxy_credentials == ["Basic YWRhOnNlY3JldA=="] * 2


def test_only_http_calls_to_services_carry_the_trace_context(
    library: str, cluster: sync.Client, backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = backend()
    register(cluster, service.address)
    reset_providers(monkeypatch)
    trace.set_tracer_provider(TracerProvider(shutdown_on_exit=False))
    with trace.get_tracer("app").start_as_current_span("request") as span, calling(library, cluster, []) as caller:
        caller.send("GET", URL)
        caller.send("GET", f"http://{service.address}/")
    traced, direct = (headers["traceparent"] for headers in service.headers)
    assert (int(traced.split("-")[2], 16), direct) == (span.get_span_context().span_id, None)


def test_http_call_keeps_the_callers_own_baggage_and_trace_headers(
    library: str, cluster: sync.Client, backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = backend()
    register(cluster, service.address)
    reset_providers(monkeypatch)
    trace.set_tracer_provider(TracerProvider(shutdown_on_exit=False))
    own = {"Baggage": "release=1.2;p, tenant=own", "Traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": "a=1"}
    token = context.attach(baggage.set_baggage("user", "ada", baggage.set_baggage("tenant", "7")))
    try:
        with trace.get_tracer("app").start_as_current_span("request"), calling(library, cluster) as caller:
            caller.send("GET", "http://payments/moved", None, own)
            service.location = f"http://{service.address}/"
            caller.send("GET", "http://payments/moved")
    finally:
        context.detach(token)
    expected = {**own, "Baggage": "release=1.2;p, tenant=own,user=ada"}
    for headers in service.headers[:2]:
        assert {name: ",".join(headers.get_all(name)) for name in own} == expected
    assert [headers["baggage"] for headers in service.headers[2:]] == ["tenant=7,user=ada", None]
