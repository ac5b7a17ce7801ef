"""From a :class:`~recipes.console.request_context.Page` to HTML: whole pages, and the parts of one that stay live.

Everything that a template shows is escaped; only what templates themselves say is markup.
"""

from __future__ import annotations

import hashlib
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path

from tornado.escape import xhtml_escape
from tornado.template import Loader

from recipes.client.key_ranges import to_bytes
from recipes.console import formatting
from recipes.console.request_context import Page, Visit
from recipes.console.urls import BASE64, Argument

FOLDER = Path(__file__).parent
TOKEN = f"token-{secrets.token_hex(16)}"
"""Stands in forms where the browser's token belongs. The token itself differs from one answer to the next, which would
make every part of a page look changed."""

DIGEST = f"digest-{secrets.token_hex(8)}"
"""Stands where a page says its digest."""


@dataclass(frozen=True, slots=True)
class Rendered:
    """A rendered page.

    Attributes:
        html: The whole page.
        regions: Its live parts, by name.
        digest: Changes when one of the live parts does; "" when there is none.
    """

    html: str
    regions: dict[str, str]
    digest: str


@cache
def _loader() -> Loader:
    return Loader(str(FOLDER / "templates"))


@cache
def static_address(name: str) -> str:
    """Return the address of a file of ours, which changes with its content, so that browsers may keep it."""
    digest = hashlib.sha256((FOLDER / "static" / name).read_bytes()).hexdigest()[:12]
    return f"/static/{name}?v={digest}"


def time_tag(when: str | int) -> str:
    """Return an ISO or Unix time as markup that scripts turn into local time; anything else stays text."""
    try:
        moment = datetime.fromisoformat(when) if isinstance(when, str) else datetime.fromtimestamp(when, UTC)
    except (ValueError, OverflowError, OSError):
        return xhtml_escape(formatting.readable(str(when)))
    return f'<time datetime="{moment.isoformat()}">{formatting.moment(moment)}</time>'


def hidden(**arguments: Argument) -> str:
    """Return fields of a form that lead to the same address as a link with these arguments."""
    fields = []
    for name, value in arguments.items():
        raw = to_bytes(str(value) if isinstance(value, int) else value or b"")
        text = raw.decode(errors="replace")
        if text.encode() != raw or not text.isprintable():  # no field holds such a key
            name, text = f"{name}{BASE64}", urlsafe_b64encode(raw).decode()
        if text:
            fields.append(f'<input type="hidden" name="{xhtml_escape(name)}" value="{xhtml_escape(text)}">')
    return "".join(fields)


def render(page: Page, visit: Visit, *, notice: str = "") -> Rendered:
    """Render a page for somebody; ``notice`` says what they have just done."""
    regions: dict[str, str] = {}

    def region(name: str) -> Callable[[bytes], str]:
        def wrap(content: bytes) -> str:
            regions[name] = content.decode()
            return f'<div id="{name}" class="region">{regions[name]}</div>'

        return wrap

    names: dict[str, object] = {
        "page": page,
        "visit": visit,
        "visitor": visit.visitor,
        "link": visit.link,
        "hidden": partial(hidden, **{"in": visit.namespace}),
        "region": region,
        "static": lambda name: visit.base + static_address(name),
        "notice": notice,
        "token": TOKEN,
        "digest": DIGEST,
        "words": formatting,
        "readable": formatting.readable,
        "time": time_tag,
        **page.values,
    }

    def part(template: str, **values: object) -> str:
        return _loader().load(template).generate(**{**names, **values}, part=part).decode()

    html = part(page.template)
    digest = hashlib.sha256("\0".join(regions.values()).encode()).hexdigest()[:16] if regions else ""
    return Rendered(html.replace(DIGEST, digest), regions, digest)
