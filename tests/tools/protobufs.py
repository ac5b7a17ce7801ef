"""Generates the ``*_pb2`` modules and their stubs from the ``.proto`` files in ``kvserver/proto``.

Run ``make proto``. Requires the ``dev`` extra (grpcio-tools, mypy-protobuf).
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROTO = ROOT / "kvserver/proto"
DEFAULT_POOL_IMPORT = "from google.protobuf import descriptor_pool as _descriptor_pool"
OWN_POOL_IMPORT = "from kvserver.proto import pool as _descriptor_pool"
VERSION_CHECK = re.compile(
    r"from google.protobuf import runtime_version as _runtime_version\n"
    r"|_runtime_version.ValidateProtobufRuntimeVersion\(\n[^)]*\)\n"
)
"""Rejects every runtime older than protoc. Without it, the modules make the same calls as those of protoc 25, which are
valid from protobuf 4.25 on. ``make test-minimum`` checks that."""


def generate(target: Path) -> list[Path]:
    """Write the generated modules and stubs under ``target`` and return their paths.

    Raises:
        RuntimeError: protoc failed, or its output has an unexpected format.
    """
    sources = sorted(path.relative_to(ROOT).as_posix() for path in PROTO.glob("*.proto"))
    command = [
        sys.executable,
        "-m",
        "grpc_tools.protoc",
        f"--proto_path={ROOT}",
        f"--python_out={target}",
        f"--mypy_out=quiet:{target}",
        f"--plugin=protoc-gen-mypy={Path(sys.executable).parent / 'protoc-gen-mypy'}",
        *sources,
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"protoc failed with exit code {done.returncode}:\n{done.stderr}")
    written = sorted(target.glob("kvserver/proto/*_pb2.py*"))
    for path in written:
        text = path.read_text()
        if path.suffix == ".py":
            if DEFAULT_POOL_IMPORT not in text:
                raise RuntimeError(f"{path.name}: unexpected protoc output: missing line {DEFAULT_POOL_IMPORT!r}")
            text = text.replace(DEFAULT_POOL_IMPORT, OWN_POOL_IMPORT)
            path.write_text(VERSION_CHECK.sub("", text))
    return written


def main() -> None:
    """Regenerate in place."""
    with tempfile.TemporaryDirectory() as directory:
        for path in generate(Path(directory)):
            (PROTO / path.name).write_text(path.read_text())
            print(f"wrote kvserver/proto/{path.name}")


if __name__ == "__main__":
    main()
