"""Runs the Compose files of the cluster and the application as their guides say, and loses containers and volumes."""

from __future__ import annotations

from tests.compatibility.foreign.compose.shop_steps import ShopTrial
from tests.compatibility.foreign.compose.steps import ComposeTrial
from tests.compatibility.foreign.containers.engine import DOCKER, docker_engine
from tests.compatibility.foreign.containers.host import prepared, take


def main() -> None:
    """Run the command."""
    with prepared(DOCKER) as folder, docker_engine(folder) as host:
        take(ShopTrial(host).steps())
        take(ComposeTrial(host).steps())


if __name__ == "__main__":
    main()
