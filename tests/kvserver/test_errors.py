"""The error table is whole: every protocol error has a code, a text and an HTTP status."""

from __future__ import annotations

import pytest

from kvserver.errors import HTTP_STATUS, Code, KvError, ProtocolError


@pytest.mark.parametrize("error", ProtocolError.TABLE, ids=lambda error: error.__name__)
def test_each_protocol_error_has_a_grpc_code_message_and_http_status(error: type[ProtocolError]) -> None:
    raised = error()
    assert raised.code in HTTP_STATUS
    assert raised.code is not Code.OK
    assert str(raised) == raised.message == error.message
    assert raised.message.startswith(("etcdserver: ", "context "))


def test_protocol_error_messages_are_unique_and_every_code_has_an_http_status() -> None:
    texts = [error.message for error in ProtocolError.TABLE]
    assert len(texts) == len(set(texts)) > 50
    assert set(HTTP_STATUS) == set(Code)


def test_error_as_a_result_refers_to_no_frame() -> None:
    with pytest.raises(KvError) as raised:
        try:
            raise OSError("the cause")
        except OSError as cause:
            raise KvError("the effect") from cause
    result = raised.value.as_result()
    assert (result.__traceback__, result.__cause__, result.__context__) == (None, None, None)
