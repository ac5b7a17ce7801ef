"""Which exceptions of which client blame the instance that was called."""

from __future__ import annotations

import http.client
import urllib.error
from email.message import Message

import grpc
import pytest
import requests
import urllib3

from recipes import Ejection
from recipes.discovery.call_failures import instance_failed


def made_like(module: str, *names: str) -> type[Exception]:
    """Return the last of some classes, each below the one before it, as a library that is not installed has them."""
    kind: type[Exception] = Exception
    for name in names:
        kind = type(name, (kind,), {"__module__": module})
    return kind


class _Call(grpc.RpcError):  # type: ignore[misc]
    def __init__(self, code: grpc.StatusCode) -> None:
        self._code = code

    def code(self) -> grpc.StatusCode:
        return self._code


def _response(status: int) -> requests.Response:
    response = requests.Response()
    response.status_code = status
    return response


class _AiohttpAnswer(made_like("aiohttp.client_exceptions", "ClientError", "ClientResponseError")):  # type: ignore[misc]
    def __init__(self, status: int) -> None:
        self.status = status


def _httpx_answer(status: int) -> Exception:
    error = made_like("httpx", "HTTPError", "HTTPStatusError")()
    error.response = _response(status)  # type: ignore[attr-defined]
    return error


def _urllib_answer(status: int) -> Exception:
    return urllib.error.HTTPError("http://a", status, "", Message(), None)


@pytest.mark.parametrize(
    "error",
    [
        ConnectionRefusedError(),
        TimeoutError(),
        made_like("httpx", "HTTPError", "RequestError", "TransportError", "NetworkError", "ConnectError")(),
        made_like("httpx", "HTTPError", "RequestError", "TransportError", "TimeoutException", "ReadTimeout")(),
        made_like("httpx2", "HTTPError", "RequestError", "TransportError", "NetworkError", "ConnectError")(),
        made_like("httpcore2", "NetworkError", "ReadError")(),
        made_like("vendor.urllib3.exceptions", "HTTPError", "TimeoutError", "ReadTimeoutError")(),
        _httpx_answer(503),
        made_like("aiohttp.client_exceptions", "ClientError", "ClientConnectionError", "ServerDisconnectedError")(),
        _AiohttpAnswer(500),
        _Call(grpc.StatusCode.UNAVAILABLE),
        _Call(grpc.StatusCode.DEADLINE_EXCEEDED),
        requests.ConnectionError(),
        requests.ReadTimeout(),
        requests.HTTPError(response=_response(502)),
        urllib3.exceptions.ProtocolError(),
        urllib.error.URLError("refused"),
        _urllib_answer(503),
        http.client.IncompleteRead(b""),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_caused_by_the_called_instance_count_toward_outlier_ejection(error: Exception) -> None:
    assert instance_failed(error)
    assert Ejection().counts(error)


@pytest.mark.parametrize(
    "error",
    [
        KeyError("the caller's own"),
        made_like("httpx", "HTTPError", "RequestError", "TransportError", "TimeoutException", "PoolTimeout")(),
        made_like("httpx2", "HTTPError", "RequestError", "TransportError", "TimeoutException", "PoolTimeout")(),
        made_like("shop", "ProtocolError")(),
        requests.exceptions.ProxyError(),
        _httpx_answer(404),
        _AiohttpAnswer(422),
        _Call(grpc.StatusCode.NOT_FOUND),
        _Call(grpc.StatusCode.UNIMPLEMENTED),
        requests.HTTPError(response=_response(404)),
        requests.exceptions.InvalidURL(),
        _urllib_answer(404),
        _urllib_answer(501),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_caused_by_the_request_itself_do_not_count_toward_outlier_ejection(error: Exception) -> None:
    assert not Ejection().counts(error)


def test_custom_ejection_failure_filter_replaces_the_default() -> None:
    assert not Ejection(errors=(KeyError,)).counts(ConnectionResetError())
    assert Ejection(errors=(KeyError,)).counts(KeyError())
    strict = Ejection(is_failure=lambda error: "quota" in str(error))
    assert strict.counts(ValueError("quota exceeded"))
    assert not strict.counts(ConnectionResetError())


@pytest.mark.parametrize(
    ("ejection", "failure"),
    [
        (Ejection(), ConnectionRefusedError()),
        (Ejection(errors=(KeyError,)), KeyError()),
        (Ejection(is_failure=lambda error: isinstance(error, KeyError)), KeyError()),
    ],
)
def test_exception_group_counts_if_any_exception_in_it_does(ejection: Ejection, failure: Exception) -> None:
    assert ejection.counts(ExceptionGroup("", [ValueError(), failure]))
    assert ejection.counts(BaseExceptionGroup("", [SystemExit(), ExceptionGroup("", [failure])]))
    assert not ejection.counts(ExceptionGroup("", [ValueError(), ExceptionGroup("", [_httpx_answer(404)])]))


def test_policy_that_names_exception_groups_still_gets_the_group() -> None:
    group = ExceptionGroup("", [ValueError()])
    assert Ejection(errors=(ExceptionGroup,)).counts(group)
    assert Ejection(is_failure=lambda error: error is group).counts(group)
