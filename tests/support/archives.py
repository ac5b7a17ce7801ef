"""Unpacks the project's own archives."""

import tarfile
from pathlib import Path


def extract(archive: tarfile.TarFile, directory: Path) -> None:
    """Extract everything. Newer Pythons warn without a filter, and Debian 12's Python 3.11.2 has none."""
    archive.extraction_filter = getattr(tarfile, "data_filter", None)
    archive.extractall(directory)
