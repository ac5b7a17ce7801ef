"""What a control plane is put through. Each step checks its outcome, and returns it in words."""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.compatibility.foreign.control_plane.api import PATIENCE_SECONDS
from tests.compatibility.foreign.control_plane.processes import ControlPlane

NAMESPACES = "/api/v1/namespaces"
DEPLOYMENTS = "/apis/apps/v1/namespaces/{}/deployments"
WEB = DEPLOYMENTS.format("shop") + "/web"
MANY = f"{NAMESPACES}/many/configmaps"
NODES = 10
BRIEF_NAMESPACES = 10


def _template(image: str) -> dict[str, Any]:
    return {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "web", "image": image}]}}


class KubernetesTrial:
    """The steps on one control plane, with a deployment of ``pods`` and a list of ``objects``."""

    def __init__(self, plane: ControlPlane, pods: int, objects: int) -> None:
        self._plane = plane
        self._api = plane.api
        self._pods = pods
        self._names = [f"object-{number:07}" for number in range(objects)]

    def steps(self) -> dict[str, Callable[[], str]]:
        """Return the steps by their names; each builds on those before."""
        return {
            "start": self._start,
            "deployment": self._deployment,
            "rolling update": self._rolling_update,
            "leader killed in a rollout": self._kill_leader,
            "namespaces deleted": self._delete_namespaces,
            "objects created": self._create_many,
            "list in pages": self._list_many,
            "members compared": self._compare_members,
            "snapshot restored": self._restore,
            "members compared again": self._compare_members,
        }

    def _start(self) -> str:
        self._plane.start()
        room = {"cpu": "32", "memory": "256Gi", "pods": str(self._pods + 100)}
        for number in range(NODES):
            self._api.create("/api/v1/nodes", f"node-{number}", status={"capacity": room, "allocatable": room})
        self._plane.wait_for(
            "nodes that take pods",
            lambda: not any(node["spec"].get("taints") for node in self._api.objects("/api/v1/nodes").values()),
        )
        return f"Kubernetes {self._api.call('GET', '/version')['gitVersion']} with {NODES} nodes"

    def _deploy(self, namespace: str, pods: int) -> None:
        self._api.create(NAMESPACES, namespace)
        spec = {"replicas": pods, "selector": {"matchLabels": {"app": "web"}}, "template": _template("web:1")}
        self._api.create(DEPLOYMENTS.format(namespace), "web", spec=spec)

    def _status(self, namespace: str) -> dict[str, Any]:
        """Return a deployment's status; nothing while that is of an earlier spec."""
        found = self._api.call("GET", DEPLOYMENTS.format(namespace) + "/web")
        return found["status"] if found["status"].get("observedGeneration") == found["metadata"]["generation"] else {}

    def _rolled_out(self, namespace: str, pods: int, image: str) -> str:
        def is_done() -> bool:
            status = self._status(namespace)
            if any(status.get(count) != pods for count in ("replicas", "updatedReplicas", "availableReplicas")):
                return False
            found = self._api.objects(f"{NAMESPACES}/{namespace}/pods").values()
            states = [(pod["spec"]["containers"][0]["image"], pod["status"]["phase"]) for pod in found]
            return states == [(image, "Running")] * pods

        self._plane.wait_for(f"{pods} pods of {image} in {namespace}", is_done)
        return f"{pods} pods run {image}, and no others"

    def _deployment(self) -> str:
        self._deploy("shop", self._pods)
        return self._rolled_out("shop", self._pods, "web:1")

    def _rolling_update(self) -> str:
        self._api.call("PATCH", WEB, {"spec": {"template": _template("web:2")}})
        return self._rolled_out("shop", self._pods, "web:2")

    def _kill_leader(self) -> str:
        # The large `minReadySeconds` keeps new pods from counting as available, so the rollout cannot finish before the
        # leader is killed.
        self._api.call(
            "PATCH",
            WEB,
            {"spec": {"template": _template("web:3"), "minReadySeconds": 3600, "progressDeadlineSeconds": 7200}},
        )
        self._plane.wait_for("the first new pod", lambda: self._status("shop").get("updatedReplicas"))
        leader = self._plane.leader()
        leader.kill()
        assert self._status("shop")["updatedReplicas"] < self._pods
        self._api.call("PATCH", WEB, {"spec": {"minReadySeconds": 0}})
        outcome = self._rolled_out("shop", self._pods, "web:3")
        leader.start(wait=False).wait_ready(PATIENCE_SECONDS)
        return outcome

    def _delete_namespaces(self) -> str:
        def keys() -> list[str]:
            stored = self._plane.etcdctl("get", "/registry/", "--prefix", "--keys-only").split()
            return [key for key in stored if "/brief-" in key and not key.startswith("/registry/events/")]

        names = [f"brief-{number}" for number in range(BRIEF_NAMESPACES)]
        for name in names:
            self._deploy(name, 5)
            self._api.create(f"{NAMESPACES}/{name}/secrets", "word", stringData={"word": name})
        for name in names:
            self._rolled_out(name, 5, "web:1")
        before = len(keys())
        assert before > 5 * len(names)
        for name in names:
            self._api.call("DELETE", f"{NAMESPACES}/{name}")
        self._plane.wait_for("the end of the namespaces", lambda: not self._api.objects(NAMESPACES).keys() & names)
        assert not (left := keys()), left
        return f"{len(names)} namespaces are gone from the store, with their deployments, pods and secrets"

    def _create_many(self) -> str:
        self._api.create(NAMESPACES, "many")
        self._plane.wait_for("what each namespace is given", lambda: "kube-root-ca.crt" in self._api.objects(MANY))
        with ThreadPoolExecutor(32) as threads:
            list(threads.map(lambda name: self._api.create(MANY, name, data={"text": name * 20}), self._names))
        return f"{len(self._names):,} config maps"

    def _list_many(self) -> str:
        coming = self._api.pages(MANY)
        first = next(coming)
        self._api.call("DELETE", f"{MANY}/{self._names[-1]}")
        self._api.create(MANY, "too-late")
        pages = [first, *coming]
        listed = [(item["metadata"]["name"], item.get("data")) for page in pages for item in page]
        assert listed[1:] == [(name, {"text": name * 20}) for name in self._names]
        return f"{len(pages)} pages: each object once, in order, without the changes made meanwhile"

    def _compare_members(self) -> str:
        def agree() -> bool:
            rows = json.loads(self._plane.etcdctl("endpoint", "hashkv", "-w", "json", f"--rev={revision}"))
            if len({row["HashKV"].get("compact_revision") for row in rows}) > 1:
                # A compaction ran between the members' responses, so their hashes are not comparable.
                return False
            assert len({row["HashKV"]["hash"] for row in rows}) == 1, rows
            return True

        revision = json.loads(self._plane.etcdctl("get", "none", "-w", "json"))["header"]["revision"]
        for member in self._plane.members:
            assert member.is_running, member.log_tail()
            assert "Traceback" not in member.log_path.read_text(), member.log_path
            # This linearizable read returns only after the member has applied `revision`.
            self._plane.etcdctl("get", "none", member=member)
        self._plane.wait_for("hashes that can be compared", agree)
        return "the same hash of keys and history"

    def _restore(self) -> str:
        def contents() -> tuple[object, ...]:
            pods = self._api.objects(f"{NAMESPACES}/shop/pods").values()
            return self._api.objects(MANY), [pod["metadata"]["uid"] for pod in pods]

        saved = contents()
        snapshot = self._plane.folder / "snapshot.db"
        self._plane.etcdctl("snapshot", "save", str(snapshot), member=self._plane.leader())
        self._api.create(MANY, "after-the-snapshot")
        self._api.call("DELETE", WEB)
        self._plane.wait_for("the garbage collector", lambda: not self._api.objects(f"{NAMESPACES}/shop/pods"))
        self._plane.restore(snapshot)
        assert contents() == saved
        self._api.call("PATCH", WEB, {"spec": {"replicas": self._pods + 10}})
        return f"config maps and deleted pods are as saved; then {self._rolled_out('shop', self._pods + 10, 'web:3')}"
