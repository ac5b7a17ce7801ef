"""The life of the StatefulSet, by the commands of its guide, while a program in another pod writes."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tests.compatibility.foreign.containers.host import Host, Steps, voters_in
from tests.compatibility.foreign.control_plane.api import attempts
from tests.docs.guides.reader import blocks
from tests.kvserver.deployment_files import DEPLOY

MANIFEST = (DEPLOY / "kubernetes.yaml").read_text()
IMAGE = re.findall(r"image: (.*)", MANIFEST)[0]
VOLUMES = 16
"""Enough for all steps: none is used twice."""

KVCTL = "kubectl exec kvserver-0 -- kvctl"


class StatefulSetTrial:
    """The steps, each of which ends with all voters ready and all acknowledged writes there."""

    def __init__(self, node: Host) -> None:
        self._node = node
        self._failed = 0

    def steps(self) -> Steps:
        """Return the steps that follow ``start``."""
        return {
            "rolling update": self._roll,
            "all volumes in turn": self._replace_volumes,
            "scale up": self._scale_up,
            "scale down": self._scale_down,
            "all pods at once": self._delete_pods,
            "two volumes lost, restore": self._restore,
        }

    def follow(self, section: str, pod: int = 2) -> None:
        """Type the commands of a section; those for the last pod go to ``pod``."""
        [block] = blocks(section)
        self._node.run(block.replace("kvserver-2", f"kvserver-{pod}"))

    def _create(self, kind: str, name: str, spec: dict[str, object]) -> None:
        text = json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
        self._node.run(f"kubectl create --filename - <<'END'\n{text}\nEND")

    def start(self) -> str:
        """Deploy the StatefulSet and the writer."""
        folder = self._node.folder
        here = {"key": "kubernetes.io/hostname", "operator": "Exists"}
        for path in (folder / f"volume-{number}" for number in range(VOLUMES)):
            path.mkdir()
            spec: dict[str, object] = {
                "capacity": {"storage": "10Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
            }
            self._create("PersistentVolume", path.name, spec)
        (folder / "examples/deploy").mkdir(parents=True)
        # Lower the CPU requests, so that five pods fit on a machine with two cores.
        (folder / "examples/deploy/kubernetes.yaml").write_text(MANIFEST.replace("cpu: 500m", "cpu: 100m"))
        self.follow("deploy-a-cluster#deploy-the-statefulset")
        writer = {
            "name": "writer",
            "image": IMAGE,
            "command": ["python", "-c", Path(__file__).with_name("writer.py").read_text()],
            "volumeMounts": [{"name": "shop", "mountPath": "/shop"}],
        }
        secret = {"name": "shop", "secret": {"secretName": "shop-kvserver"}}
        self._create("Pod", "writer", {"containers": [writer], "volumes": [secret], "restartPolicy": "Never"})
        tls = "--cacert /shop/members-ca.crt --cert /shop/client.crt --key /shop/client.key"
        self._node.run("kubectl wait pod/writer --for=condition=Ready --timeout=5m")
        self._node.run(f"kubectl exec writer -- kvctl --endpoints https://kvserver:2379 {tls} put through service")
        return self._settled(3)

    def _roll(self) -> str:
        self._node.run("kubectl rollout restart statefulset/kvserver")
        return self._settled(3)

    def _replace_volumes(self) -> str:
        before = self._voters()
        for pod in (2, 1, 0):
            self.follow("cluster-membership#replace-a-volume", pod)
            assert self._voters()[f"kvserver-{pod}"] != before[f"kvserver-{pod}"], "ready before it votes"
        self._node.run("kubectl exec kvserver-0 -- kvserver cert client signed-with-inherited-keys")
        return self._settled(3)

    def _scale_up(self) -> str:
        self.follow("cluster-membership#scale-up")
        return self._settled(5)

    def _scale_down(self) -> str:
        endpoints = ",".join(f"https://kvserver-{number}.kvserver-members:2379" for number in range(5))
        last = self._voters()["kvserver-4"]
        self._node.run(f"kubectl exec kvserver-0 -- env ETCDCTL_ENDPOINTS={endpoints} kvctl move-leader {last}")
        self.follow("cluster-membership#scale-down")
        return self._settled(3)

    def _delete_pods(self) -> str:
        self._node.run("kubectl delete pods --selector app=kvserver")
        return self._settled(3)

    def _restore(self) -> str:
        self._node.run("kubectl delete pvc data-kvserver-1 data-kvserver-2 --wait=false")
        self._node.run("kubectl delete pod kvserver-1 kvserver-2")
        for _ in attempts("the advice"):
            if "the majority is lost" in self._node.attempt(f"{KVCTL} member list").stderr:
                break
        self.follow("back-up-and-restore#take-a-backup-on-kubernetes")
        self.follow("back-up-and-restore#restore-a-backup-on-kubernetes")
        return self._settled(3)

    def _voters(self) -> dict[str, str]:
        """Return the ids of the voters by name; none while the first pod does not answer."""
        return voters_in(self._node.attempt(f"{KVCTL} member list").stdout)

    def _written(self) -> list[str]:
        return self._node.run("kubectl logs writer").splitlines()

    def _settled(self, size: int) -> str:
        """Wait until the first pods vote and the program writes again; return what became of its writes."""
        for _ in attempts(f"{size} voters"):
            if self._voters().keys() == {f"kvserver-{number}" for number in range(size)}:
                break
        self._node.run("kubectl rollout status statefulset/kvserver")
        count = len(self._written())
        for _ in attempts("a write"):
            lines = self._written()
            if len(lines) > count and lines[-1].startswith("n/"):
                break
        acknowledged = {line for line in lines if line.startswith("n/")}
        lost = acknowledged - set(self._node.run(f"{KVCTL} get n/ --prefix --keys-only").split())
        assert not lost, f"acknowledged and lost: {sorted(lost)}"
        earlier, self._failed = self._failed, len(lines) - len(acknowledged)
        return f"{size} voters; all {len(acknowledged):,} writes so far kept; {self._failed - earlier} failed"
