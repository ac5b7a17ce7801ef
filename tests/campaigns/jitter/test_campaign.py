"""The jitter campaign covers every file, and reports the seeds that fail."""

from __future__ import annotations

import pytest

from tests.campaigns.jitter.__main__ import PARTS, ROOT, files_of, main


def test_consecutive_seeds_run_each_file_of_the_recipes_once():
    files = [ROOT / file for seed in range(7, 7 + PARTS) for file in files_of(seed)]
    assert sorted(files) == sorted((ROOT / "tests/recipes").rglob("test_*.py"))


@pytest.mark.release
@pytest.mark.processes
def test_campaign_fails_and_names_the_seed_with_which_a_test_failed(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PYTEST_PLUGINS", "tests.support.jitter")
    file = tmp_path / "test_sample.py"
    file.write_text("def test_seed(pytestconfig): assert pytestconfig.getoption('jitter_seed') != 4")
    assert main([str(file), "--seed=3", "--seeds=2", "--kind=watch"]) == 1
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "A run failed. To repeat one of its tests: pytest --jitter=watch --jitter-seed=4 TEST",
        "Summary: 1 tests passed in 2 runs with 2 seeds; 1 runs failed",
    ]
