"""Builds the images with the guides' commands. The node imports them from an archive, because there is no registry."""

from __future__ import annotations

from pathlib import Path

from tests.compatibility.foreign.containers.engine import POSTGRES_IMAGE, PYTHON_IMAGE, docker_engine
from tests.compatibility.foreign.containers.shop import PROJECT
from tests.compatibility.foreign.stateful_set.shop_steps import REPOSITORY
from tests.compatibility.foreign.stateful_set.steps import IMAGE
from tests.docs.guides.reader import blocks

PAUSE = f'FROM {PYTHON_IMAGE}\nENTRYPOINT ["sleep", "infinity"]'
"""The image that holds a pod's namespaces."""

RELEASES = {
    2: "echo '# The second release.' >> shop/tasks.py",
    3: """sed -i 's/group="points", replay=True/group="renamed"/' shop/tasks.py""",
}
"""The changes in the application's later releases. The plan has to stop the last one."""


def _build_command(section: str) -> str:
    [command] = (line for block in blocks(section) for line in block.splitlines() if line.startswith("docker build"))
    return command


def build(folder: Path, archive: Path) -> None:
    """Write an archive of all images, using a Docker engine in a new folder."""
    folder.mkdir()
    with docker_engine(folder) as host:
        host.run(f"cd checkout; {_build_command('deploy-a-cluster#run-on-kubernetes')} --tag {IMAGE}")
        [build_wheel] = blocks("deploy-your-application#build-the-image")
        host.run(f"cd {PROJECT}; {build_wheel.replace('/path/to/checkout', '../..')}")
        build_shop = _build_command("deploy-your-application#run-the-application-on-kubernetes")
        host.run(f"cd {PROJECT}; {build_shop}")
        for release, change in RELEASES.items():
            host.run(f"cd {PROJECT}; {change}; {build_shop.replace('shop:1', f'shop:{release}')}")
        host.run(f"echo '{PAUSE}' | docker build --tag pause:1 -")
        host.run(f"docker save --output '{archive}' pause:1 {IMAGE} {POSTGRES_IMAGE} {REPOSITORY}")
