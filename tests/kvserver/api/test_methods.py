"""Every method of the protocol is served, each as what it is."""

from __future__ import annotations

from google.protobuf.descriptor import MethodDescriptor

from kvserver.api import build_methods
from kvserver.proto import election_pb2, healing_pb2, health_pb2, lock_pb2, rpc_pb2
from kvserver.wire.server import StreamMethod, UnaryMethod
from tests.kvserver.api.fakes import FakeNode, as_node

UNARY_AS_STREAM = {"v3lockpb.Lock", "v3electionpb.Election"}
"""Services whose unary methods wait, and so are served as streams of one message each way."""


def protocol_methods() -> dict[bytes, MethodDescriptor]:
    return {
        f"/{service.full_name}/{method.name}".encode(): method
        for module in (rpc_pb2, lock_pb2, election_pb2, healing_pb2, health_pb2)
        for service in module.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }


def test_grpc_method_table_has_every_method_of_the_protocol() -> None:
    assert set(build_methods(as_node(FakeNode()))) == set(protocol_methods())


def test_streaming_methods_are_served_as_streams() -> None:
    methods = build_methods(as_node(FakeNode()))
    for path, method in protocol_methods().items():
        streaming = method.client_streaming or method.server_streaming
        if streaming or method.containing_service.full_name in UNARY_AS_STREAM:
            assert isinstance(methods[path], StreamMethod), path
        else:
            assert isinstance(methods[path], UnaryMethod), path
