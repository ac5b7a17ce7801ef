"""Runs ``kvctl`` in the calling thread, and checks its exit code."""

from __future__ import annotations

import io

from recipes.ctl.cli import main


def kvctl(endpoint: str, *arguments: str, code: int = 0, **environ: str) -> tuple[str, str]:
    out, err = io.BytesIO(), io.BytesIO()
    command = ["--endpoints", endpoint, "--command-timeout=60s", *arguments]
    assert main(command, io.BytesIO(), out, err, environ) == code, err.getvalue()
    return out.getvalue().decode(), err.getvalue().decode()
