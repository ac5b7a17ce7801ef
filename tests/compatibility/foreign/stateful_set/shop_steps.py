"""The application of ``examples/project`` on the StatefulSet, by the commands of its guide."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

from tests.compatibility.foreign.containers.engine import POSTGRES_IMAGE
from tests.compatibility.foreign.containers.host import Host, Steps
from tests.compatibility.foreign.containers.shop import await_receipt, check_statement, place_order
from tests.compatibility.foreign.control_plane.api import attempts
from tests.docs.guides.reader import blocks
from tests.kvserver.deployment_files import ROOT

MANIFEST = (ROOT / "examples/project/kubernetes.yaml").read_text()
REPOSITORY = "registry.example.com/shop"
DATABASE_URL = "postgresql+psycopg://shop:secret@database/shop"
ADDRESS = "10.96.0.80:8000"
"""The API's Service, in the range that ``services.sh`` configures."""

PODS = "pods --selector 'app in (shop-web, shop-worker, pricing)'"
SECTION = "deploy-your-application#run-the-application-on-kubernetes"


class ShopTrial:
    """The steps, each of which ends with a new order that the workers process."""

    def __init__(self, node: Host) -> None:
        self._node = node
        self._orders: set[str] = set()

    def steps(self) -> Steps:
        """Return the steps by title. They need the running store."""
        return {
            "shop: start": self._start,
            "shop: release under load": self._release,
            "shop: rejected release": self._reject,
        }

    def check_recovery(self) -> str:
        """Check that the application works after all that happened to the store, and that no container restarted."""
        self._wait_for("the registrations", f"curl --fail {ADDRESS}/health/ready")
        self._node.run(f"kubectl wait {PODS} --for=condition=Ready --timeout=5m")
        outcome = self._order("recovered")
        assert self._of_pods("status.containerStatuses[*].restartCount") == {"0"}
        return outcome

    def _wait_for(self, subject: str, command: str) -> None:
        """Repeat a command until it succeeds."""
        for _ in attempts(subject):
            if self._node.attempt(command).returncode == 0:
                return

    def _deploy_script(self, release: int) -> str:
        """Set a release's tag in the manifest; return the guide's commands, less those that provide the image."""
        (self._node.folder / "kubernetes.yaml").write_text(MANIFEST.replace("shop:1", f"shop:{release}"))
        _, deploy = blocks(SECTION)
        return re.sub(r"(?m)^docker .*\n", "", deploy)

    def _deploy(self, release: int) -> None:
        self._node.run(self._deploy_script(release))
        self._node.run("kubectl rollout status deployment/shop-web deployment/shop-worker deployment/pricing")
        for _ in attempts("the old pods to stop"):
            if self._of_pods("spec.containers[*].image") == {f"{REPOSITORY}:{release}"}:
                break

    def _start(self) -> str:
        variables = "--env=POSTGRES_USER=shop --env=POSTGRES_PASSWORD=secret"
        self._node.run(f"kubectl run database --image={POSTGRES_IMAGE} {variables} --port=5432 --expose")
        self._wait_for("the database", "kubectl exec database -- pg_isready --host=database")
        create_secret, _ = blocks(SECTION)
        self._node.run(f"DATABASE_URL={DATABASE_URL}\n{create_secret}")
        self._deploy(1)
        ip, port = ADDRESS.split(":")
        self._node.run(f"kubectl expose deployment/shop-web --cluster-ip={ip} --port={port}")
        self._wait_for("kube-proxy to route the Service", f"curl --max-time 2 {ADDRESS}/health/ready")
        return self._order("first")

    def _release(self) -> str:
        self._start_customer()
        self._deploy(2)
        self._node.run("kubectl exec customer -- touch /tmp/stop")
        self._node.run("kubectl wait pod/customer --for=jsonpath={.status.phase}=Succeeded --timeout=5m")
        log = self._node.run("kubectl logs customer")
        failures = re.findall(r"(?m)^failed .*", log)
        assert not failures, failures
        self._orders.update(re.findall(r"(?m)^placed (\d+)", log))
        return f"{self._order('released')}; no request failed"

    def _start_customer(self) -> None:
        """Run ``customer.py`` with the worker's image and configuration, and wait for its first order."""
        spec = json.loads(self._node.run("kubectl get deployment/shop-worker -o jsonpath={.spec.template.spec}"))
        spec["containers"][0]["command"] = ["python", "-c", Path(__file__).with_name("customer.py").read_text()]
        spec["restartPolicy"] = "Never"
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "customer"}, "spec": spec}
        self._node.run(f"kubectl create --filename - <<< {shlex.quote(json.dumps(pod))}")
        for _ in attempts("the customer's first order"):
            log = self._node.attempt("kubectl logs customer").stdout
            assert "Traceback" not in log, log
            if "placed" in log:
                break

    def _reject(self) -> str:
        before = self._of_pods("metadata.name")
        assert self._node.attempt(self._deploy_script(3).replace("--timeout=5m", "--timeout=20s")).returncode != 0
        self._node.run("kubectl wait job/shop-prepare --for=condition=failed --timeout=5m")
        findings = self._node.run("kubectl logs job/shop-prepare --container plan")
        assert "renamed" in findings, findings
        assert self._of_pods("metadata.name") == before
        return self._order("unchanged")

    def _of_pods(self, field: str) -> set[str]:
        """Return the values that a field has in the application's pods."""
        return set(self._node.run(f"kubectl get {PODS} -o 'jsonpath={{.items[*].{field}}}'").split())

    def _order(self, order: str) -> str:
        place_order(self._node, ADDRESS, order)
        self._orders.add(order)
        await_receipt(self._node, "kubectl logs --selector app=shop-worker --tail=-1", order)
        return check_statement(self._node, ADDRESS, self._orders)
