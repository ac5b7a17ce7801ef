"""A node under TLS in the test's own process, and kvctl beside it."""

from __future__ import annotations

import asyncio
import io
from pathlib import Path
from typing import Any

from kvserver.config import Config
from kvserver.server import Server
from recipes.ctl.cli import main
from tests.support.certificates import Pair


def node(directory: Path, shown: Pair, **settings: Any) -> Server:
    """Return a node, not started yet, that shows a certificate to its clients."""
    urls = {"listen_client_urls": ("https://127.0.0.1:0",), "listen_peer_urls": ("http://127.0.0.1:0",)}
    files = {"data_dir": str(directory / "data"), "cert_file": str(shown.cert), "key_file": str(shown.key)}
    return Server(Config(**{**urls, **files, **settings}))


async def kvctl(endpoints: str, *words: str) -> tuple[int, str, str]:
    """Run a command; return its exit code, its output and its errors."""
    out, errors = io.BytesIO(), io.BytesIO()
    arguments = [f"--endpoints={endpoints}", "--dial-timeout=60s", "--command-timeout=60s", *words]
    code = await asyncio.to_thread(main, arguments, io.BytesIO(), out, errors, {})
    return code, out.getvalue().decode(), errors.getvalue().decode()
