"""The fields of the recipes' log records beside an application's own record factory."""

from __future__ import annotations

import logging
import re
from pathlib import Path

import recipes
from recipes._base.log_fields import logger_with_fields


def test_a_field_of_the_applications_factory_wins(caplog):
    standard = logging.getLogRecordFactory()

    def factory(*args, **kwargs):
        record = standard(*args, **kwargs)
        record.job_id = "theirs"
        return record

    logging.setLogRecordFactory(factory)
    try:
        logger_with_fields("recipes.example").warning("job %s", 7, extra={"job_id": "ours", "queue": "mail"})
    finally:
        logging.setLogRecordFactory(standard)
    assert [(one.getMessage(), one.job_id, one.queue) for one in caplog.records] == [("job 7", "theirs", "mail")]


def test_every_module_that_logs_fields_uses_such_a_logger():
    sources = {path: path.read_text("utf-8") for path in Path(recipes.__file__).parent.rglob("*.py")}
    plain = [name for name, text in sources.items() if re.search(r"\bextra=\S", text) and "logger = logging." in text]
    assert plain == []
