"""Loggers for records with ``extra`` fields, such as ``queue`` and ``job_id``."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

_EXTRA = 8
"""The position of ``extra`` among the arguments of ``Logger.makeRecord``."""


def logger_with_fields(name: str) -> logging.Logger:
    """Return a logger whose ``extra`` fields yield to those that the application's record factory sets.

    ``logging`` raises ``KeyError`` for such a collision, which would stop a worker.
    """
    logger = logging.getLogger(name)

    def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        fields: Mapping[str, object] = {}
        if len(args) > _EXTRA:  # ``Logger._log`` passes all arguments by position
            fields, args = args[_EXTRA] or {}, (*args[:_EXTRA], None, *args[_EXTRA + 1 :])
        record = type(logger).makeRecord(logger, *args, **kwargs)
        vars(record).update({key: value for key, value in fields.items() if key not in vars(record)})
        return record

    vars(logger)["makeRecord"] = make_record
    return logger
