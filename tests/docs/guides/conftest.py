"""Sites for the guides. The package is installed once, as printed, and every machine gets a copy of the result."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docs.guides.machines import WORKSTATION, Site, what_is_missing
from tests.docs.guides.reader import Reader, blocks

INSTALL = "deploy-a-cluster#install"


@pytest.fixture(scope="session")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if missing := what_is_missing():
        pytest.skip(missing)
    folder = tmp_path_factory.mktemp("installed")
    with ExitStack() as stack:
        machine = Site(folder, stack, {})[WORKSTATION]
        machine.run(blocks(INSTALL)[0])
        return (machine.root / "opt/kvserver").rename(folder / "kvserver")


@pytest.fixture
def reader(installed: Path, tmp_path: Path) -> Iterator[Reader]:
    with ExitStack() as stack:
        site = Site(tmp_path, stack, {"/opt/kvserver": installed})
        reader = Reader(site)
        reader.type(blocks(INSTALL)[1])
        yield reader
        # pytest shows this output only if the test failed.
        for name, machine in site.machines.items():
            print(name, machine.attempt("journalctl -u kvserver -o cat -n 12; tail -n 30 terminals.log").stdout)
