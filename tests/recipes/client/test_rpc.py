"""Which calls the client may retry or send without a leader, and how it encodes keys and ranges."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.wire.errors import GrpcError
from recipes import Delete, Get, KeyValue, ModRevision, Put, Txn, UnavailableError, WatchEvent
from recipes.client.key_ranges import resolve, to_bytes
from recipes.client.transport.rpc import MessageStream, Rpc, UnaryCall
from recipes.client.transport.settings import ChannelConfig, SocketFile, parse_address
from tests.recipes.client.scripted import script, scripted_channel


def unary_methods() -> dict[str, UnaryCall]:
    rpc = Rpc(scripted_channel())
    services = [rpc, *(value for value in vars(rpc).values() if type(value).__name__.endswith("Rpc"))]
    calls = [value for service in services for value in vars(service).values() if isinstance(value, UnaryCall)]
    return {call.path.decode().rpartition("/")[2]: call for call in calls}


def test_only_methods_that_change_nothing_are_retried_after_a_lost_response() -> None:
    assert {name for name, call in unary_methods().items() if call.read_only} == {
        *("Range", "LeaseTimeToLive", "LeaseLeases", "MemberList", "Report", "Status", "Hash", "HashKV"),
        *("AuthStatus", "UserGet", "UserList", "RoleGet", "RoleList", "Leader", "Check", "List", "Locate"),
    }


def test_only_methods_about_one_member_are_sent_without_a_leader() -> None:
    local = {name for name, call in unary_methods().items() if call.local}
    assert local == {"MemberList", "Report", "Status", "Defragment", "Hash", "HashKV", "Check", "List"}


@pytest.mark.parametrize("by_method", [False, True])
@pytest.mark.parametrize("by_caller", [False, True])
@pytest.mark.asyncio
async def test_method_or_caller_may_declare_a_call_read_only_or_local(by_method: bool, by_caller: bool) -> None:
    channel = Mock(unary=AsyncMock(return_value=b""))
    call = UnaryCall(channel, b"/path", rpc_pb2.PutRequest, rpc_pb2.PutResponse, read_only=by_method, local=by_method)
    await call(rpc_pb2.PutRequest(), read_only=by_caller, local=by_caller)
    assert channel.unary.call_args.kwargs == dict.fromkeys(("read_only", "local"), by_method or by_caller)


@pytest.mark.asyncio
async def test_message_stream_forwards_its_calls_and_converts_errors() -> None:
    raw = Mock(recv=script(b"", None, GrpcError(Code.UNAVAILABLE, "reset")))
    stream = MessageStream(raw, rpc_pb2.WatchResponse)
    assert [response async for response in stream] == [rpc_pb2.WatchResponse()]
    with pytest.raises(UnavailableError):
        await stream.recv()
    stream.half_close()
    stream.cancel()
    assert (raw.half_close.called, raw.cancel.called) == (True, True)


@pytest.mark.parametrize(
    ("key", "options", "plain", "namespaced"),
    [
        ("a", {}, (b"a", b""), (b"n/a", b"")),
        ("a", {"prefix": True}, (b"a", b"b"), (b"n/a", b"n/b")),
        ("", {"prefix": True}, (b"\0", b"\0"), (b"n/", b"n0")),
        ("a", {"from_key": True}, (b"a", b"\0"), (b"n/a", b"n0")),
        ("", {"from_key": True}, (b"\0", b"\0"), (b"n/", b"n0")),
        ("a", {"range_end": "\0"}, (b"a", b"\0"), (b"n/a", b"n0")),
        ("", {"range_end": "\0"}, (b"\0", b"\0"), (b"n/", b"n0")),
        ("a", {"range_end": "c"}, (b"a", b"c"), (b"n/a", b"n/c")),
        ("", {"range_end": "c"}, (b"\0", b"c"), (b"n/", b"n/c")),
    ],
)
def test_range_stays_within_its_namespace(key: str, options, plain, namespaced) -> None:
    assert (resolve(b"", key, **options), resolve(b"n/", key, **options)) == (plain, namespaced)


@pytest.mark.parametrize("options", ["prefix from_key", "prefix range_end", "from_key range_end"])
def test_range_takes_only_one_kind_of_end(options: str) -> None:
    with pytest.raises(ValueError, match="only one"):
        resolve(b"", "a", **{name: "b" if name == "range_end" else True for name in options.split()})


def test_keys_may_be_any_kind_of_bytes() -> None:
    assert [to_bytes(key) for key in (bytearray(b"a"), memoryview(b"a"))] == [b"a", b"a"]
    with pytest.raises(TypeError, match="not int"):
        to_bytes(1)


@pytest.mark.parametrize(
    "parts", [{"when": [True]}, {"when": 5}, {"then": Put("a", "")}, {"then": "text"}, {"otherwise": [Get("a"), 5]}]
)
def test_txn_names_the_argument_that_has_the_wrong_type(parts: dict[str, object]) -> None:
    with pytest.raises(TypeError, match=f"^{next(iter(parts))}=.*expected a list"):
        Txn(**parts).message(b"")


def test_txn_encodes_generators_and_is_read_only_without_a_write_at_any_depth() -> None:
    txn = Txn([ModRevision("a") > 3], otherwise=iter([Txn(then=[Delete("a")])]))
    assert (txn.read_only, Txn(then=[Get("a"), Txn(then=[Get("a")])]).read_only) == (False, True)
    request = txn.message(b"")
    assert (request.compare[0].target, request.compare[0].mod_revision) == (rpc_pb2.Compare.MOD, 3)
    assert len(request.failure) == 1


def test_keys_and_events_are_equal_by_their_content() -> None:
    one, other = kv_pb2.KeyValue(key=b"a"), kv_pb2.KeyValue(key=b"b")
    for wrap in (KeyValue, lambda raw: WatchEvent(kv_pb2.Event(kv=raw))):
        assert [wrap(one) == each for each in (wrap(one), wrap(other), "a")] == [True, False, False]


def test_address_without_a_scheme_takes_the_default_security() -> None:
    assert [parse_address(text, tls=True).tls for text in ("a:1", "http://a:1", "unix://s")] == [True, False, False]
    assert parse_address("unixs://s") == SocketFile("localhost", 0, True, "s")
    assert parse_address("unix").host == "unix"


def test_only_https_endpoints_use_tls_unless_it_is_configured() -> None:
    config = ChannelConfig.parse("https://a:1,b:1")
    assert [config.tls_for(endpoint) for endpoint in config.endpoints] == [config.tls, None]
    always = ChannelConfig.parse("b:1", tls=config.tls)
    assert always.tls_for(always.endpoints[0]) is config.tls is not None


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"timeout": 0}, ValueError),
        ({"dial_timeout": 0}, ValueError),
        ({"password": "p"}, ValueError),
        ({"tls": True}, TypeError),
    ],
)
def test_invalid_connection_settings_are_rejected(options: dict[str, object], error: type[Exception]) -> None:
    ChannelConfig.parse("a:1", timeout=0.5, dial_timeout=0.5)
    with pytest.raises(error, match=next(iter(options))):
        ChannelConfig.parse("a:1", **options)
