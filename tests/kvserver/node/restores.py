"""Restores a backup into the data directories of a new cluster."""

from __future__ import annotations

import io
from pathlib import Path

from kvserver.config import Config
from recipes.ctl.cli import main
from tests.support.processes import free_port


def configs(directory: Path, size: int = 1) -> list[Config]:
    urls = {f"m{number}": f"http://127.0.0.1:{free_port()}" for number in range(size)}
    return [
        Config(
            name=name,
            data_dir=str(directory / name),
            listen_client_urls=("http://127.0.0.1:0",),
            listen_peer_urls=(url,),
            initial_advertise_peer_urls=(url,),
            initial_cluster=",".join(map("=".join, urls.items())),
        )
        for name, url in urls.items()
    ]


def restore(backup: Path, config: Config, *flags: str) -> Config:
    words = ["snapshot", "restore", str(backup), f"--data-dir={config.data_dir}", f"--name={config.name}", *flags]
    words += [
        f"--initial-cluster={config.initial_cluster}",
        f"--initial-advertise-peer-urls={config.listen_peer_urls[0]}",
    ]
    assert main(words, io.BytesIO(), io.BytesIO(), io.BytesIO(), {}) == 0
    return config
