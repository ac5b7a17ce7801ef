"""Follows the Kubernetes guides on a real node: releases of the application, lost volumes, scaling and a restore."""

from __future__ import annotations

from pathlib import Path

from tests import CACHE
from tests.compatibility.foreign.containers.engine import DOCKER
from tests.compatibility.foreign.containers.host import booted, prepared, take
from tests.compatibility.foreign.containers.programs import Programs
from tests.compatibility.foreign.control_plane.processes import KUBERNETES_VERSION
from tests.compatibility.foreign.stateful_set import images
from tests.compatibility.foreign.stateful_set.shop_steps import ShopTrial
from tests.compatibility.foreign.stateful_set.steps import StatefulSetTrial

NFTABLES = ("nftables", "libnftables1", "libnftnl11", "libxtables12", "libjansson4", "libedit2")
PROGRAMS = Programs(
    CACHE / f"kubernetes-node-{KUBERNETES_VERSION}",
    from_conda=[f"kubernetes-server={KUBERNETES_VERSION}", f"kubernetes-client={KUBERNETES_VERSION}", "coredns"],
    from_debian=["containernetworking-plugins", *NFTABLES],
)


def main() -> None:
    """Run the command."""
    with prepared(DOCKER, PROGRAMS) as folder:
        images.build(folder / "docker", folder / "image.tar")
        own = {"KUBECONFIG": str(folder / "kubeconfig"), "CNI_PLUGINS": str(PROGRAMS.debian / "usr/lib/cni")}
        with booted(folder, Path(__file__).with_name("services.sh"), PROGRAMS.environment(folder) | own) as node:
            store = StatefulSetTrial(node)
            shop = ShopTrial(node)
            take({"start": store.start, **shop.steps(), **store.steps(), "shop: recovery": shop.check_recovery})


if __name__ == "__main__":
    main()
