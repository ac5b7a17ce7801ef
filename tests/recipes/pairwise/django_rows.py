"""The rows with Django's inbox. Django's settings are global, so test_rows.py runs them in a process of their own."""

from __future__ import annotations

import os
import uuid

import pytest

from tests.recipes.pairwise.cases import accepted_rows
from tests.recipes.pairwise.scenario import run_row


@pytest.mark.asyncio
@accepted_rows(lambda row: row["inbox"] == "django")
async def test_row_has_documented_outcome(row, tmp_path):
    await run_row(row, os.environ["KVCTL_ENDPOINTS"], f"{uuid.uuid4().hex}/", tmp_path)
