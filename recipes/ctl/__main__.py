"""``python -m recipes.ctl`` runs ``kvctl`` with this interpreter. So does ``kvserver --console``."""

from __future__ import annotations

import sys

from recipes.ctl.cli import main

if __name__ == "__main__":
    sys.exit(main())
