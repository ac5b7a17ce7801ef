"""The paths of the deployment examples."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "examples" / "deploy"
CONTAINERFILE = DEPLOY / "Containerfile"
