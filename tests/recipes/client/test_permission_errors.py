"""Who is refused learns what is missing, and how it is granted: what is said is a command that works."""

from __future__ import annotations

import io

import pytest

from kvserver.proto import rpc_pb2 as pb
from recipes.client.transport.permission_errors import missing_permission
from recipes.ctl.cli import main as kvctl
from recipes.errors import ClientError
from recipes.sync import Client
from tests.support.processes import NodeProcess

KV = b"/etcdserverpb.KV/"


@pytest.mark.parametrize(
    ("key", "end", "text"),
    [
        (b"a", b"", "may not read a: kvctl role grant-permission ROLE read a"),
        (b"a b", b"", "may not read a b: kvctl role grant-permission ROLE read 'a b'"),
        (b"a/", b"a0", "all keys that begin with a/: kvctl role grant-permission ROLE read a/ --prefix"),
        (b"a", b"c", "may not read a to c: kvctl role grant-permission ROLE read a c"),
        (b"a", b"\0", "all keys from a on: kvctl role grant-permission ROLE read a --from-key"),
        (b"\0", b"\0", "may not read all keys: kvctl role grant-permission ROLE read '' --prefix"),
    ],
)
def test_denied_range_request_error_names_the_missing_permission(key: bytes, end: bytes, text: str) -> None:
    request = pb.RangeRequest(key=key, range_end=end).SerializeToString()
    assert missing_permission(KV + b"Range", request, "ada").endswith(text)


def test_txn_error_lists_a_bounded_number_of_missing_permissions() -> None:
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%d" % number)) for number in range(5)]
    txn = pb.TxnRequest(compare=[pb.Compare(key=b"c")], success=[pb.RequestOp(request_txn=pb.TxnRequest(failure=puts))])
    text = missing_permission(KV + b"Txn", txn.SerializeToString(), "ada")
    assert text == (
        "user ada may not do all of this: write k0, write k1, write k2 and 3 more: "
        "kvctl role grant-permission ROLE readwrite k0"
    )
    assert "requires the root role" in missing_permission(b"/etcdserverpb.Auth/UserAdd", b"", "")


class Terminal(io.BytesIO):
    """Standard error on a screen."""

    def isatty(self) -> bool:
        return True


@pytest.mark.processes
def test_permission_error_suggests_a_grant_command_that_works() -> None:
    with NodeProcess(args=["--bcrypt-cost=4"]) as node:

        def run(*words: str, err: io.BytesIO | None = None) -> tuple[int, str]:
            out, err = io.BytesIO(), err or io.BytesIO()
            code = kvctl([f"--endpoints={node.endpoint}", *words], io.BytesIO(), out, err, {})
            return code, (out.getvalue() + err.getvalue()).decode()

        for line in ("user add root:r", "user add ada:pw", "role add app", "user grant-role ada app", "auth enable"):
            assert run(*line.split())[0] == 0, line
        with Client(node.endpoint, user="ada", password="pw") as kv:
            with pytest.raises(
                ClientError, match="user ada may not write services/payments: kvctl role grant"
            ) as caught:
                kv.put("services/payments", "x")
            command = str(caught.value).partition("kvctl ")[2].partition(" [")[0].replace("ROLE", "app")
            assert run("--user=root:r", *command.split()) == (0, "Role app updated\n")
            kv.put("services/payments", "x")
        denied = "Error: etcdserver: permission denied\n"
        assert run("--user=ada:pw", "get", "other") == (1, denied)
        assert run("--user=ada:pw", "get", "other", err=Terminal()) == (
            1,
            f"{denied}user ada may not read other: kvctl role grant-permission ROLE read other\n",
        )
        assert run("--user=root:r", "role", "grant-recipe", "app", "lock", "jobs/") == (0, "Role app updated\n")
        assert "[jobs/, jobs0) (prefix jobs/)" in run("--user=root:r", "role", "get", "app")[1]
        code, text = run("--user=root:r", "role", "grant-recipe", "app", "locks", "jobs/")
        assert code
        assert "expected one of lock, election" in text
