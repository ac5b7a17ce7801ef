"""Makes a data directory to keep: ``python -m tests.kvserver.node.data_dirs NAME COMMIT``, by the node of that commit.

Later releases have to open what earlier releases wrote (``test_old_data_dirs.py``). So each release that changes
a format adds a directory: ``data_dirs/NAME.tar.xz``, with ``contents.json``, which says what the member's clients saw.

The member was one of three. Some clients wrote through another member; a snapshot was saved, and more was written; the
two others were removed. So the directory holds versions, deletions, a compaction, leases with keys, an alarm, removed
members, a user, a join token in the snapshot and one in the log, and records of every type but the installation of
another member's snapshot.
"""

from __future__ import annotations

import base64
import io
import json
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from random import Random
from typing import Any

import grpc
from google.protobuf.json_format import MessageToDict

from kvserver.cluster.bootstrap.join_tokens import JoinToken
from kvserver.proto import rpc_pb2 as pb
from tests.compatibility.released.checkout import server
from tests.support.clusters import ClusterProcesses, MemberProcess

DIRECTORY = Path(__file__).parent / "data_dirs"
EVERYTHING = pb.RangeRequest(key=b"\0", range_end=b"\0")
LEASES = {0x10: 10**6, 0x20: 2 * 10**6}


class Api:
    """Calls by name: ``api("KV/Put", request, pb.PutResponse)``."""

    def __init__(self, endpoint: str) -> None:
        self._channel = grpc.insecure_channel(endpoint)

    def __call__(self, path: str, request: Any, response: Any) -> Any:
        answer = self._channel.unary_unary(f"/etcdserverpb.{path}")(request.SerializeToString(), timeout=30)
        return response.FromString(answer)

    def put(self, key: bytes, value: bytes, lease: int = 0) -> None:
        """Write a key."""
        self("KV/Put", pb.PutRequest(key=key, value=value, lease=lease), pb.PutResponse)


def write(api: Api, rng: Random) -> None:
    """Write a bit of everything."""
    for _ in range(20):
        api.put(b"key/%d" % rng.randrange(8), rng.randbytes(rng.choice((0, 5, 40))), rng.choice((0, 0, *LEASES)))
    api.put(b"large", b"all the same " * 2000)
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"txn", value=rng.randbytes(3)))
    delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"key/3", range_end=b"key/5"))
    api("KV/Txn", pb.TxnRequest(success=[put, delete]), pb.TxnResponse)
    api("KV/DeleteRange", pb.DeleteRangeRequest(key=b"key/1"), pb.DeleteRangeResponse)


def contents(api: Api) -> dict[str, Any]:
    """Return what clients can find out of a member, as JSON."""
    status = api("Maintenance/Status", pb.StatusRequest(), pb.StatusResponse)
    hashed = api("Maintenance/HashKV", pb.HashKVRequest(), pb.HashKVResponse)
    revisions = {}
    for revision in range(hashed.compact_revision, status.header.revision + 1):
        request = pb.RangeRequest()
        request.CopyFrom(EVERYTHING)
        request.revision = revision
        found = api("KV/Range", request, pb.RangeResponse)
        revisions[revision] = [base64.b64encode(kv.SerializeToString()).decode() for kv in found.kvs]
    leases = {}
    for lease in api("Lease/LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse).leases:
        request = pb.LeaseTimeToLiveRequest(ID=lease.ID, keys=True)
        left = api("Lease/LeaseTimeToLive", request, pb.LeaseTimeToLiveResponse)
        leases[lease.ID] = [left.grantedTTL, [key.decode() for key in left.keys]]
    alarms = api("Maintenance/Alarm", pb.AlarmRequest(action=pb.AlarmRequest.GET), pb.AlarmResponse).alarms
    members = api("Cluster/MemberList", pb.MemberListRequest(), pb.MemberListResponse).members
    users = api("Auth/UserList", pb.AuthUserListRequest(), pb.AuthUserListResponse).users
    return {
        **({"users": list(users)} if users else {}),
        "cluster_id": status.header.cluster_id,
        "member_id": status.header.member_id,
        "hash": hashed.hash,
        "compact_revision": hashed.compact_revision,
        "revisions": revisions,
        "leases": leases,
        "alarms": [MessageToDict(alarm) for alarm in alarms],
        "members": [MessageToDict(member) for member in members],
    }


def create_token(member: MemberProcess, commit: str) -> str:
    """Give the cluster a join token; return its id."""
    where = (f"--data-dir={member.data_dir}", f"--peer-address={member.peer_url}")
    with tempfile.NamedTemporaryFile() as file:
        subprocess.run([*server(commit), "token", "create", *where], stdout=file, check=True)
        return JoinToken.read(file.name).verifier().id


def main() -> None:
    """Make one."""
    name, commit = sys.argv[1:]
    rng = Random(0)
    DIRECTORY.mkdir(exist_ok=True)
    with ClusterProcesses(server(commit), size=3) as cluster:
        member = cluster["m1"]
        api, other = Api(member.endpoint), Api(cluster["m2"].endpoint)
        for lease, ttl in LEASES.items():
            api("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=ttl), pb.LeaseGrantResponse)
        write(other, rng)
        write(api, rng)
        removed = [cluster[name].founding_id for name in ("m3", "m2")]
        for member_id in removed:
            api("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=member_id), pb.MemberRemoveResponse)
        api("Auth/UserAdd", pb.AuthUserAddRequest(name="ada", password="secret"), pb.AuthUserAddResponse)
        tokens = [create_token(member, commit)]
        api("KV/Compact", pb.CompactionRequest(revision=12, physical=True), pb.CompactionResponse)
        api("Maintenance/Defragment", pb.DefragmentRequest(), pb.DefragmentResponse)
        write(api, rng)
        tokens.append(create_token(member, commit))
        alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=member.founding_id, alarm=pb.NOSPACE)
        api("Maintenance/Alarm", alarm, pb.AlarmResponse)
        found = {**contents(api), "removed": sorted(removed), "tokens": sorted(tokens)}
        member.stop()
        with tarfile.open(DIRECTORY / f"{name}.tar.xz", "w:xz") as archive:
            archive.add(member.data_dir, "data")
            text = json.dumps(found).encode()
            entry = tarfile.TarInfo("contents.json")
            entry.size = len(text)
            archive.addfile(entry, io.BytesIO(text))


if __name__ == "__main__":
    main()
