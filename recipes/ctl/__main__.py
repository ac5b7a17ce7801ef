"""Runs ``kvctl`` as ``python -m recipes.ctl``, which is also how ``kvserver --console`` starts it."""

from __future__ import annotations

import sys

from recipes.ctl.cli import main

if __name__ == "__main__":
    sys.exit(main())
