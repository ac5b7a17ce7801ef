"""Appends the library's warnings and errors to a file, however the program has configured its logging.

:mod:`tests.support.library_warnings` copies this module to a directory as ``sitecustomize.py``. Every Python process
that has the directory in its ``PYTHONPATH`` then records there.
"""

import json
import logging
from pathlib import Path

FILE_NAME = "warnings.jsonl"


def record_in(directory: Path) -> None:
    """Start recording in this process."""
    create_record = logging.getLogRecordFactory()

    def create_and_store(*args, **options) -> logging.LogRecord:
        record = create_record(*args, **options)
        is_from_library = str(record.name).partition(".")[0] == "recipes"
        if is_from_library and record.levelno >= logging.WARNING:
            with open(directory / FILE_NAME, "a") as file:
                file.write(json.dumps(f"{record.name}: {record.getMessage()}") + "\n")
        return record

    logging.setLogRecordFactory(create_and_store)


if __name__ == "sitecustomize":
    record_in(Path(__file__).parent)
