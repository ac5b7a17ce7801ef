"""The outbox's benchmark writes its figures into the documentation."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.tools.bench_pages import pages
from tests.tools.bench_pages.sample_runs import FACTS

pytestmark = pytest.mark.slow


def test_tables_show_medians_and_keep_what_was_not_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "".join(f"<!-- bench outbox-{name} -->\nold\n<!-- end -->\n" for name in ("drain", "backlog", "idle"))
    )
    monkeypatch.setattr(pages, "pages", lambda: [page])
    drain = {"ours": [[100, 1, 0.5, 0.1], [3000, 1, 0.5, 0.1], [9000, 1, 0.5, 0.1]], "peer": [[2000, 1, 0.2, 0.3]]}
    backlog = [[1_000_000, 80 * 2**20, 200e-6, 120e-6, 50e-6, 20e-6]]
    run = tmp_path / "run.json"
    run.write_text(json.dumps({"environment": FACTS, "rounds": 3, "outbox": {"drain": drain, "backlog": backlog}}))
    assert pages.main([str(run)]) == 0
    written = {place[2]: place[3].splitlines() for place in pages.PLACE.finditer(page.read_text())}
    assert written["outbox-drain"][2:] == [
        "| ours | 3,000 | 1.00 |",
        "| peer | 2,000 | 1.50 |",
    ]
    assert written["outbox-backlog"][2:] == ["| 1,000,000 | 80.0 MiB | 200 | 120 + 50 + 20 |"]
    assert written["outbox-idle"] == ["old"]
