"""Follows "Run on Kubernetes" on a real node: updates, lost volumes, scaling and a restore, under a writer."""

from __future__ import annotations

from pathlib import Path

from tests import CACHE
from tests.foreign.containers.host import booted, prepared, take
from tests.foreign.containers.programs import Programs
from tests.foreign.control_plane.processes import KUBERNETES_VERSION
from tests.foreign.stateful_set import image
from tests.foreign.stateful_set.steps import IMAGE, StatefulSetTrial

NFTABLES = ("nftables", "libnftables1", "libnftnl11", "libxtables12", "libjansson4", "libedit2")
PROGRAMS = Programs(
    CACHE / f"kubernetes-node-{KUBERNETES_VERSION}",
    from_conda=[f"kubernetes-server={KUBERNETES_VERSION}", f"kubernetes-client={KUBERNETES_VERSION}", "coredns"],
    from_debian=["containernetworking-plugins", *NFTABLES],
)


def main() -> None:
    """Run the command."""
    with prepared(PROGRAMS) as folder:
        image.build(PROGRAMS, folder / "image.tar", IMAGE)
        own = {"KUBECONFIG": str(folder / "kubeconfig"), "CNI_PLUGINS": str(PROGRAMS.debian / "usr/lib/cni")}
        with booted(folder, Path(__file__).with_name("services.sh"), PROGRAMS.environment(folder) | own) as node:
            take(StatefulSetTrial(node).steps())


if __name__ == "__main__":
    main()
