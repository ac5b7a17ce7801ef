"""Stored errors have no credentials of URLs, and keep their other text."""

from __future__ import annotations

import pytest

from recipes._core.handlers.tracebacks import PART_CHARS_MAX, format_traceback
from recipes._core.url_passwords import hide_url_credentials
from recipes.jobs.cron.run_report import RunError, RunReport

TOKEN = "a1b2c3d4e5f6a7b8"


@pytest.mark.parametrize(
    ("template", "secret"),
    [
        ("cannot connect to postgres://app:{}@db:5432/shop", "pw"),
        ("redis://:{}@cache/0", "p@s/s"),
        ("smtp://ann@example.com:{}@mail", "pw"),
        ("redis://:{0}@a,redis://:{0}@b", "pw"),
        ('{{"db":"postgres://app:{}@db","mail":"ann@example.com"}}', "pw"),
        ("https://{}@example.com/repo.git", "short"),
        ("https://{}:@example.com/charges", "short"),
        ("nats://{}@broker", TOKEN),
        ("404 for url 'https://maps/geocode?city=Bern&key={}'\nFor more information", "k"),
        ("Max retries exceeded with url: /weather?APPID={}&units=metric (Caused by None)", "k"),
        ("https://s3/a?X-Amz-Expires=60&X-Amz-Signature={}", "k"),
        ("https://app/callback#access_token={}", "k"),
        ("https://proxy/?next=https://a/?token={}", "k"),
        ("ValueError('https://a/?password={}\\nnext line')", "p?w;x"),
        ("https://a/login?code={}&page=2", TOKEN),
    ],
)
def test_only_the_credential_is_hidden(template: str, secret: str) -> None:
    hidden = hide_url_credentials(template.format(secret))
    assert hidden == template.format("<secret>")
    assert hide_url_credentials(hidden) == hidden


@pytest.mark.parametrize(
    "text",
    [
        "https://shop/search?keyword=tea&page=2&since=2027-01-10T06%3A54%3A42&id=1234567890123456789",
        "https://example.com:8443/users/@ann",
        '{"origin":"http://127.0.0.1:8000","mail":"ann@example.com"}',
        '{"origin":"http://shop","mail":"ann@example.com"}',
        "ssh://git@example.com/repo.git postgres://app@db/shop",
        "INSERT INTO a/b VALUES (?, ?); and/or? key=7",
    ],
)
def test_other_text_stays(text: str) -> None:
    assert hide_url_credentials(text) == text


@pytest.mark.parametrize("piece", ["://a:", "://a:b@", "://", "@", "?a", "?a=", "a", "&key", "a:", "1"])
def test_long_text_without_spaces_is_searched_to_its_end(piece: str) -> None:
    # A search in quadratic time would take many minutes.
    for start in ("http://a:", "http://a/?", "http://a/?b="):
        text = start + piece * (2**18 // len(piece)) + " http://a/?key=k"
        assert hide_url_credentials(text).endswith("?key=<secret>")


def test_url_is_hidden_before_the_middle_of_a_long_message_is_cut() -> None:
    error = ValueError(f"https://a/?key={'k' * PART_CHARS_MAX}end")
    assert format_traceback(error) == "ValueError: https://a/?key=<secret>"


def test_cron_reports_have_no_credentials() -> None:
    url = f"https://a/?key={TOKEN}"
    for report in (RunError.of(OSError(url)), RunReport("now", 22, f"curl: {url}")):
        assert TOKEN not in report.encode()
        assert "https://a/?key=<secret>" in report.encode()
