"""kvctl against the newest etcdctl there is: the same command lines, outputs, error lines and exit codes.

A script is run by etcdctl on one genuine etcd and by kvctl on its twin. Ids, ports and durations are masked.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

import pytest

from kvserver.proto import rpc_pb2
from recipes.ctl.core.usage import ETCDCTL_VERSION
from tests.recipes.ctl.genuine import Server, Step, Twin, plain_client
from tests.support.etcd import newest
from tests.support.processes import refusing_port

pytestmark = [pytest.mark.slow, pytest.mark.release]

FORMATS = ("simple", "json", "fields", "table", "protobuf")
NOBODY = f"127.0.0.1:{refusing_port()}"
UNREACHABLE = {"ETCDCTL_ENDPOINTS": NOBODY}


def formats(arguments: str, message: type, *, unordered: bool = False) -> list[Step]:
    """Return a step in every format."""
    return [
        Step(f"{arguments} -w {name}", message=message if name == "protobuf" else None, unordered=unordered)
        for name in FORMATS
    ]


def txn(*lines: str, arguments: str = "txn") -> Step:
    """Return a txn whose input is these lines."""
    return Step(arguments, stdin="".join(f"{line}\n" for line in lines).encode())


SCRIPTS: dict[str, list[Step]] = {
    "put": [
        Step("put k1 v1"),
        Step("put k1 v2 --prev-kv"),
        Step("put k2", stdin=b"from stdin\n"),
        Step("get k2"),
        Step("put k1 --ignore-value"),
        Step("put k1 v3 --ignore-lease"),
        Step("put nothere --ignore-value"),
        Step("put k1 x --ignore-value"),
        Step("put -- --dashed -value"),
        Step("get -- --dashed"),
        Step("put k3", more=("",)),
        Step("get k3"),
        Step("put k4", more=("two words\nand lines",)),
        *formats("put k5 v --prev-kv", rpc_pb2.PutResponse),
        Step("get k5 --hex"),
        Step("put", more=("ünïcode\x01\t", 'q"\\uote<&>')),
        Step("get -w fields", more=("ünïcode\x01\t",)),
        Step("get -w json", more=("ünïcode\x01\t",)),
        Step("pu abbreviated 1"),
    ],
    "put, wrong": [
        Step("put"),
        Step("put onlykey"),
        Step("put --lease=zz a 1"),
        Step("put --lease=fffffffffffffffff a 1"),
        Step("put --lease=1234 a 1"),
        Step("put a b c"),
        Step("put --unknown a b"),
        Step("put -x a b"),
        Step("put", more=("", "v")),
        Step("put big", stdin=b"x" * 1_600_000),
    ],
    "get": [
        *[Step(f"put g/{n} {v}") for n, v in (("a", "3"), ("b", "1"), ("c", "2"), ("c/d", "0"))],
        Step("put g/b 1again"),
        Step("get g/a"),
        Step("get g/a g/c"),
        Step("get g/ --prefix"),
        Step("get --from-key g/c --limit 2"),
        Step("get g/ --prefix --limit=2"),
        Step("get g/ --prefix --order=DESCEND"),
        Step("get g/ --prefix --sort-by=value"),
        Step("get g/ --prefix --sort-by=create --order=descend"),
        Step("get g/ --prefix --sort-by MODIFY"),
        Step("get g/ --prefix --sort-by VERSION --order ASCEND"),
        Step("get g/ --prefix --keys-only"),
        Step("get g/ --prefix --print-value-only"),
        Step("get g/ --prefix --count-only -w fields"),
        Step("get g/ --prefix --keys-only -w fields"),
        Step("get g/ --prefix --keys-only -w json"),
        Step("get g/ --prefix --limit 1 -w json"),
        Step("get g/a --consistency=s"),
        Step("get g/a --rev=2"),
        Step("get g/a --rev=-5"),
        Step("get g/ --prefix --hex"),
        Step("get --limit 0x2 g/ --prefix"),
        Step("get absent"),
        Step("get g/a g/b g/c"),
        Step("get g/ --prefix --min-mod-rev=3 --max-mod-rev=4"),
        Step("get g/ --prefix --min-create-rev=3 --max-create-rev=4 --stream"),
        Step("get g/ --prefix --stream -w json"),
        Step("get g/ --prefix --stream --limit=2 --keys-only -w fields"),
        Step("get absent --stream -w json"),
        Step("get g/ --prefix --hex -w fields"),
        Step("get --prefix --limit 3", more=("",)),
        Step("get --from-key --limit 3", more=("",)),
        *formats("get g/ --prefix", rpc_pb2.RangeResponse),
        *formats("get absent", rpc_pb2.RangeResponse),
    ],
    "get, wrong": [
        Step("get"),
        Step("get", more=("",)),
        Step("get a -w foo"),
        Step("get a --limit=x"),
        Step("get a --limit"),
        Step("get a --limit=99999999999999999999"),
        Step("get a --prefix=maybe"),
        Step("get a -w"),
        Step("get a --=x"),
        Step("get a ---x"),
        Step("get a -=x"),
        Step("get a --consistency=q"),
        Step("get a --prefix --from-key"),
        Step("get a b --prefix"),
        Step("get a --order=up"),
        Step("get a --sort-by=colour"),
        Step("get a --keys-only --count-only"),
        Step("get a --count-only"),
        Step("get a -w json --print-value-only"),
        Step("get a --rev=100000"),
        Step("get a --rev=100000 --stream"),
        Step("get a --min-mod-rev=5 --max-mod-rev=4"),
        Step("get a --min-create-rev=5 --max-create-rev=4"),
        Step("get a --max-recv-bytes=1", same_server=True),
        Step("put a 123456 --max-request-bytes=5"),
        Step("get a --command-timeout=5"),
        Step("get a --command-timeout="),
        Step("get a --command-timeout=5x"),
    ],
    "del": [
        *[Step(f"put d/{n} {n}") for n in "abcdefgh"],
        Step("del d/a"),
        Step("del d/a"),
        Step("del d/b --prev-kv"),
        Step("del d/c d/e --range"),
        Step("del d/f --from-key --prev-kv -w json"),
        *[Step(f"put d/{n} {n}") for n in "xyz"],
        Step("del d/x --prev-kv -w fields"),
        Step("del d/y -w protobuf", message=rpc_pb2.DeleteRangeResponse),
        Step("del d/z -w table"),
        Step("del d/ --prefix"),
        Step("del"),
        Step("del a b c"),
        Step("del a --prefix --from-key"),
        Step("del a b --prefix"),
        Step("del", more=("",)),
    ],
    "txn": [
        Step("put t 5"),
        txn('mod("t") > "0"', "", "put t1 1", "get t", "del t", "", "put t2 1", ""),
        txn('ver("t1") = "1"', 'val("t1") != "2"', 'c("t1") < "100000"', "", "get t1", "", ""),
        txn('version("t1") > "9"', 'create("t1") > "0"', "", "", 'put t3 "in quotes\\n"', "get t3", ""),
        txn('value("t1") = "1"', "", "get t --prefix", "", ""),
        txn("val(`t1`) = `1` whatever follows", "", "put --prev-kv t1 2", "get t --prefix --limit 1", "", ""),
        txn("", "get absent", "get t1 --keys-only --consistency=s", "del absent", "", ""),
        txn("", "", ""),
        txn("", "", "", arguments="txn -i"),
        txn("", "put t1 3 --prev-kv", "get t1 absent", "", "", arguments="txn -w json"),
        txn("", "put t1 4 --prev-kv", "get t1", "del t1 --prev-kv", "", "", arguments="txn -w fields"),
        Step("txn -w protobuf", stdin=b"\nput t1 5\nget t1\n\n\n", message=rpc_pb2.TxnResponse),
        Step("txn -w table", stdin=b"\nput t1 6\n\n\n"),
        txn("", "pu t1 7", "ge t1", "", ""),
    ],
    "txn, wrong": [
        Step("txn argument"),
        Step("txn"),
        txn('mod("t") > "0"', "", "put t1 1", "", "put unfinished 1"),
        txn('foo("t") > "0"', "", "", ""),
        txn('mod("t") > "x"', "", "", ""),
        txn('val(t) = "x"', "", "", ""),
        txn('mod "t" = "x"', "", "", ""),
        txn('mod("t") > "0', "", "", ""),
        txn('mod("t")>"0"', "", "", ""),
        txn('val("t") = "\\q"', "", "", ""),
        Step("txn", stdin=b'mod("t") ~ "0"\n\n\n\n', no_errors=True),
        txn("", "put", "", ""),
        txn("", "put x", "", ""),
        txn("", "foo x", "", ""),
        txn("", "put x y --lease=zz", "", ""),
        Step("txn", stdin=b"\nput x y --unknown\n\n\n", errors_only=True),
        Step("txn", stdin=b"\nget x --limit=y\n\n\n", errors_only=True),
        txn("", "put x y", "put x z", "", ""),
        txn("", "put x y", "del x", "", ""),
        txn("", *[f"put x{n} y" for n in range(129)], "", ""),
    ],
    "lease": [
        Step("lease grant 100"),
        Step("put l/a 1 --lease={lease}"),
        Step("get l/a -w json"),
        Step("get l/a -w fields"),
        *formats("lease timetolive {lease}", rpc_pb2.ResponseHeader),
        *formats("lease timetolive {lease} --keys", rpc_pb2.ResponseHeader),
        *formats("lease keep-alive {lease} --once", rpc_pb2.ResponseHeader),
        *formats("lease list", rpc_pb2.ResponseHeader),
        Step("put l/a 2 --ignore-lease"),
        Step("lease timetolive --keys {lease}"),
        Step("lease revoke {lease}"),
        Step("get l/a"),
        Step("lease timetolive {lease}"),
        Step("lease timetolive {lease} -w json"),
        Step("lease timetolive {lease} -w fields"),
        Step("lease keep-alive {lease}"),
        Step("lease list"),
        Step("lease grant 5000"),
        Step("lease revoke {lease} -w json"),
        Step("lease grant 5000 -w json"),
        Step("lease revoke {lease} -w fields"),
        Step("lease grant 5000 -w fields"),
        Step("lease grant 5000 -w protobuf", message=rpc_pb2.ResponseHeader),
        Step("lease grant 5000 -w table"),
        Step("lease grant 5000 -w fields --hex"),
        Step("lease timetolive {lease} -w fields --hex"),
        Step("lease gran 6000"),
        Step("lease revoke {lease} -w table"),
        Step("lease list", unordered=True),
    ],
    "lease, wrong": [
        Step("lease"),
        Step("lease grant"),
        Step("lease grant x"),
        Step("lease grant 1 2"),
        Step("lease grant 99999999999"),
        Step("lease revoke"),
        Step("lease revoke zz"),
        Step("lease revoke 1"),
        Step("lease timetolive"),
        Step("lease timetolive zz"),
        Step("lease timetolive 1"),
        Step("lease keep-alive"),
        Step("lease keep-alive zz"),
        Step("lease keep-alive 1"),
        Step("lease keep-alive 1 --once"),
        Step("lease list extra"),
        # The server raises this TTL to its minimum. No later step may depend on whether the lease has expired.
        Step("lease grant 1"),
    ],
    "compaction": [
        *[Step(f"put c {n}") for n in range(3)],
        Step("compaction 4"),
        Step("compaction 4"),
        Step("compaction 5 --physical"),
        Step("get c --rev=2"),
        Step("compaction"),
        Step("compaction x"),
        Step("compaction 1 2"),
        Step("compaction 1000000"),
        Step("compaction 6 --physical=nope"),
        Step("watch c --rev=1"),
        Step("watch c --rev=1 -w json"),
        Step("watch c --rev=1 -w fields"),
    ],
    "watch and elect, wrong": [
        Step("watch"),
        Step("watch a b --prefix"),
        Step("watch a --"),
        Step("watch a --rev=x"),
        Step("watch a", environ={"ETCDCTL_WATCH_KEY": "x"}),
        Step("watch a", environ={"ETCDCTL_WATCH_RANGE_END": "x"}),
        Step("watch -i", stdin=b"foo\n\nwatch\nwatch --bad\n"),
        Step("watch -i", stdin=b"watch a b --prefix\nwatch a --\n"),
        Step("watch -i", stdin=b"watch a", environ={"ETCDCTL_WATCH_KEY": "x"}),
        Step("watch -i"),
        Step("lock"),
        Step("lock a --ttl=x"),
        Step("lock a -c"),
        Step("elect"),
        Step("elect a"),
        Step("elect a b -l"),
        Step("elect a b c"),
    ],
    "endpoint": [
        Step("endpoint"),
        *[Step(f"endpoint hashkv -w {name}", same_server=True) for name in FORMATS],
        Step("endpoint hashkv --rev=1000000"),
        Step("endpoint health"),
        Step("endpoint health --cluster", unordered=True),
        Step("endpoint health -w json"),
        Step("endpoint health -w fields"),
        Step("endpoint health -w protobuf"),
        Step("endpoint status -w protobuf"),
        Step("endpoint health", environ=UNREACHABLE | {"ETCDCTL_COMMAND_TIMEOUT": "150ms"}),
        Step("endpoint health --command-timeout=150ms -w json", environ=UNREACHABLE),
        Step("endpoint status --command-timeout=150ms", environ=UNREACHABLE),
        Step("endpoint status --command-timeout=150ms -w json", environ=UNREACHABLE),
        Step("endpoint status --command-timeout=150ms -w table", environ=UNREACHABLE),
        Step("endpoint hashkv --command-timeout=150ms", environ=UNREACHABLE),
        Step("endpoint health --cluster --command-timeout=150ms", environ=UNREACHABLE),
    ],
    "cluster": [
        *formats("member list", rpc_pb2.MemberListResponse),
        Step("member list --hex -w json"),
        Step("member list --hex -w fields"),
        Step("member list --consistency=s"),
        # The errors are not compared, because etcdctl's message shows the value of another flag.
        Step("member list --consistency=q", no_errors=True),
        Step("downgrade"),
        Step("downgrade validate"),
        Step("downgrade validate 3.6 extra"),
        Step("downgrade validate 3.6"),
        Step("downgrade validate 3.6 -w json"),
        Step("downgrade validate 3.6 -w fields"),
        Step("downgrade validate 3.5"),
        Step("downgrade validate nonsense"),
        Step("downgrade enable"),
        Step("downgrade cancel"),
        Step("check"),
        Step("check perf --load=huge"),
        Step("check datascale --load=huge"),
        Step("member"),
        Step("member remove"),
        Step("member remove xyz"),
        Step("member remove 1234"),
        Step("member update {member}"),
        Step("member add"),
        Step("member add name"),
        Step(f"member add one two --peer-urls=http://{NOBODY}"),
        Step(f"member add name --learner --peer-urls=http://{NOBODY}"),
        Step("member list", unordered=True),
        Step("member promote 1234"),
        Step("member promote {member}"),
        Step("move-leader"),
        Step("move-leader xyz"),
        Step("move-leader 1234 --endpoints={endpoint}", environ={"ETCDCTL_ENDPOINTS": ""}),
        Step("defrag"),
        Step("defrag --cluster"),
        Step("defrag --command-timeout=150ms", environ=UNREACHABLE),
        *formats("alarm list", rpc_pb2.AlarmResponse),
        Step("alarm disarm"),
        Step("alarm list extra"),
        Step("snapshot save"),
    ],
    "auth": [
        *formats("auth status", rpc_pb2.AuthStatusResponse),
        *formats("user list", rpc_pb2.AuthUserListResponse),
        *formats("role list", rpc_pb2.AuthRoleListResponse),
        Step("user add alice:secret"),
        Step("user add bob --new-user-password=pw -w json"),
        Step("user add carol --no-password -w fields"),
        Step("user add dave --interactive=false", stdin=b"pw\n"),
        Step("user add alice:again"),
        Step("user add :pw"),
        Step("user add"),
        Step("user list"),
        Step("role add reader"),
        Step("role add reader"),
        Step("role add writer -w json"),
        Step("role grant-permission reader read k1"),
        Step("role grant-permission reader read dir/ --prefix"),
        Step("role grant-permission reader write from --from-key"),
        Step("role grant-permission writer readwrite a z -w fields"),
        Step("role grant-permission writer sometimes a"),
        Step("role grant-permission writer read a b --prefix"),
        Step("role grant-permission writer read"),
        Step("role get reader"),
        Step("role get reader -w json"),
        Step("role get reader -w fields"),
        Step("role get writer"),
        Step("role get absent"),
        Step("role list"),
        Step("role list -w fields"),
        Step("role revoke-permission reader k1"),
        Step("role revoke-permission reader dir/ --prefix"),
        Step("role revoke-permission reader from --from-key"),
        Step("role revoke-permission reader from"),
        Step("user grant-role alice reader"),
        Step("user grant-role alice writer -w fields"),
        Step("user grant-role alice"),
        Step("user get alice"),
        Step("user get alice --detail"),
        Step("user get alice -w json"),
        Step("user get alice -w fields"),
        Step("user get absent"),
        Step("user revoke-role alice writer"),
        Step("user revoke-role alice writer"),
        Step("user passwd alice --interactive=false", stdin=b"other\n"),
        Step("user delete bob"),
        Step("user delete bob"),
        Step("role delete writer"),
        Step("auth enable"),
        Step("user add root:pw"),
        Step("auth enable"),
        Step("get k1"),
        Step("get k1 --user=root:pw"),
        Step("get k1 --user=root --password=pw"),
        Step("get k1 --user=root:wrong"),
        Step("put a 1 --user=alice:other"),
        Step("get k1", environ={"ETCDCTL_USER": "root:pw"}),
        Step("auth status --user=root:pw"),
        Step("endpoint health --user=root:pw"),
        Step("endpoint status --user=root:wrong -w json"),
        Step("auth disable --user=root:pw"),
        Step("auth disable"),
        Step("auth disable extra"),
        Step("get k1 --user=whoever:x"),
        Step("user delete root"),
        Step("user delete alice"),
        Step("role delete reader"),
        Step("role delete root"),
    ],
    "settings": [
        Step("--hex get k1"),
        Step("-w json get absent"),
        Step("get -wjson absent"),
        Step("get -w=fields absent"),
        Step("get absent", environ={"ETCDCTL_WRITE_OUT": "json"}),
        Step("get absent", environ={"ETCDCTL_WRITE_OUT": "foo"}),
        Step("get absent", environ={"ETCDCTL_DIAL_TIMEOUT": "nonsense"}),
        Step("get absent", environ={"ETCDCTL_HEX": "true", "ETCDCTL_WRITE_OUT": "fields"}),
        Step(f"get a --endpoints={NOBODY}", no_errors=True),
        Step("get a --command-timeout=150ms", environ=UNREACHABLE),
        Step("put a b --command-timeout=150ms", environ=UNREACHABLE),
        Step("lease grant 10 --command-timeout=150ms", environ=UNREACHABLE),
        Step("member list --command-timeout=150ms", environ=UNREACHABLE),
        Step("get absent --endpoints=http://{endpoint}", environ={"ETCDCTL_ENDPOINTS": ""}),
        Step(f"get absent --endpoints={NOBODY},{{endpoint}}", environ={"ETCDCTL_ENDPOINTS": ""}),
        Step("get a --endpoints", environ={"ETCDCTL_ENDPOINTS": ""}, more=("",)),
        # Only the `Error:` lines are compared, because kvctl prints additional advice.
        Step("get a --command-timeout=150ms --insecure-transport=false", errors_only=True),
        Step("get a --cacert", more=("",)),
        Step("get a --cacert=/not/there"),
        Step("get a --cert=/not/there"),
        Step("get a --cert=/not/there --key=/not/there"),
    ],
    "help": [
        Step("get --help"),
        Step("put -h"),
        Step("del --help"),
        Step("txn --help"),
        Step("watch --help"),
        Step("lock --help"),
        Step("elect --help"),
        Step("compaction --help"),
        Step("lease keep-alive --help"),
        Step("help lease grant"),
        Step("help lease"),
        Step("help endpoint"),
        Step("help endpoint hashkv"),
        Step("help member add"),
        Step("help alarm"),
        Step("help auth"),
        Step("help user add"),
        Step("help role grant-permission"),
        Step("help defrag"),
        Step("help version"),
        Step("help check perf"),
        Step("help downgrade"),
        Step("options"),
        Step(""),
        Step("help move-leader"),
        Step("help nothing such", no_output=True),
        Step("frobnicate"),
        Step("gett a"),
        Step("lese"),
        Step("--version"),
        Step("get a --help --frob"),
    ],
}


@pytest.fixture(scope="module")
def twins() -> Iterator[list[Twin]]:
    """The pair of servers that the module's tests share, once one has asked for it."""
    shared: list[Twin] = []
    yield shared
    for twin in shared:
        twin.stop()


@pytest.fixture
def twin(twins: list[Twin], tmp_path_factory: pytest.TempPathFactory) -> Twin:
    if newest().version != ETCDCTL_VERSION:
        pytest.skip(f"kvctl follows etcdctl {ETCDCTL_VERSION}, which cannot be had here without Go")
    if twins and twins[0].differed:
        twins.pop().stop()
    if not twins:
        twins.append(Twin(Server(tmp_path_factory.mktemp("etcd")), Server(tmp_path_factory.mktemp("etcd"))))
    return twins[0]


@pytest.mark.parametrize("name", SCRIPTS)
def test_kvctl_matches_etcdctl_in_output_errors_and_exit_codes(twin: Twin, name: str) -> None:
    differences = [difference for step in SCRIPTS[name] if (difference := twin.difference(step))]
    assert not differences, "\n".join(differences)


def test_alarms_are_shown_and_cleared_as_etcdctl_does(twin: Twin) -> None:
    raised = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.ACTIVATE, alarm=rpc_pb2.NOSPACE)
    for server in (twin.theirs, twin.ours):
        client = plain_client(server.endpoint)
        raised.memberID = int(server.member, 16)
        client.call("Maintenance/Alarm", raised, rpc_pb2.AlarmResponse, 5.0)
        client.close()
    steps = [
        *formats("alarm list", rpc_pb2.AlarmResponse),
        Step("put a 1"),
        Step("endpoint health"),
        Step("endpoint health -w json"),
        Step("endpoint status -w simple", no_output=True),
        Step("user add root:pw"),
        Step("user add without-a-role:pw"),
        Step("auth enable"),
        Step("endpoint health --user=without-a-role:pw"),
        Step("auth disable --user=root:pw"),
        Step("alarm disarm"),
        Step("alarm list"),
        Step("put a 1"),
    ]
    differences = [difference for step in steps if (difference := twin.difference(step))]
    assert not differences, "\n".join(differences)


def test_kvctl_snapshot_save_behaves_like_etcdctl(twin: Twin) -> None:
    for name in ("saved/snapshot", "missing/snapshot"):
        for server in (twin.theirs, twin.ours):
            (server.directory / "saved").mkdir(exist_ok=True)
        difference = twin.difference(Step(f"snapshot save {{directory}}/{name}", errors_only=True))
        assert not difference, difference
    (saved,) = (twin.ours.directory / "saved").iterdir()
    assert saved.name == "snapshot"
    assert hashlib.sha256(saved.read_bytes()[:-32]).digest() == saved.read_bytes()[-32:]
