"""Renders a :class:`~recipes.ctl.console.request_context.Page` to HTML: the whole page and its live regions.

All values are escaped. Only the templates themselves contain markup.
"""

from __future__ import annotations

import hashlib
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path

from tornado.escape import xhtml_escape
from tornado.template import Loader

from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.key_ranges import to_bytes, to_text
from recipes.ctl.console import formatting
from recipes.ctl.console.request_context import Page, RequestContext
from recipes.ctl.console.urls import BASE64, Argument

FOLDER = Path(__file__).parent
TOKEN = f"token-{secrets.token_hex(16)}"
"""Placeholder for the XSRF token in forms. The real token differs in every response, which would make every region look
changed.
"""

DIGEST = f"digest-{secrets.token_hex(8)}"
"""Placeholder for the page's digest."""


@dataclass(frozen=True, slots=True)
class Rendered:
    """A rendered page.

    Attributes:
        html: The whole page.
        regions: The live regions, by name.
        digest: A hash of the live regions, or "" if there are none.
    """

    html: str
    regions: dict[str, str]
    digest: str


@cache
def _loader() -> Loader:
    return Loader(str(FOLDER / "templates"))


@cache
def static_address(name: str) -> str:
    """Return the URL of a static file, with a content hash so that browsers can cache it."""
    digest = hashlib.sha256((FOLDER / "static" / name).read_bytes()).hexdigest()[:12]
    return f"/static/{name}?v={digest}"


def time_tag(when: str | int) -> str:
    """Return a ``<time>`` element for an ISO or Unix time, which the script localizes. Other input is escaped."""
    try:
        moment = datetime.fromisoformat(when) if isinstance(when, str) else datetime.fromtimestamp(when, UTC)
    except (ValueError, OverflowError, OSError):
        return xhtml_escape(formatting.readable(str(when)))
    return f'<time datetime="{moment.isoformat()}">{formatting.moment(moment)}</time>'


def hidden(**arguments: Argument) -> str:
    """Return hidden form fields that are equivalent to these query arguments."""
    return carried((name, str(one) if isinstance(one, int) else one) for name, one in arguments.items() if one)


def carried(fields: Iterable[tuple[str, str | bytes]]) -> str:
    """Return hidden form fields that a browser sends back with exactly these values."""
    tags = []
    for name, value in fields:
        raw = to_bytes(value)
        text = to_text(raw)
        # A form field cannot hold invalid UTF-8 or control characters, so send such a value as base64.
        if not text.isprintable():
            name, text = f"{name}{BASE64}", urlsafe_b64encode(raw).decode()
        tags.append(f'<input type="hidden" name="{xhtml_escape(name)}" value="{xhtml_escape(text)}">')
    return "".join(tags)


def render(page: Page, ctx: RequestContext, *, notice: str = "", has_failed: bool = False) -> Rendered:
    """Render a page. ``notice`` is the flash message of the previous action, which may have failed."""
    regions: dict[str, str] = {}

    def region(name: str) -> Callable[[bytes], str]:
        def wrap(content: bytes) -> str:
            regions[name] = content.decode()
            return f'<div id="{name}" class="region">{regions[name]}</div>'

        return wrap

    names: dict[str, object] = {
        "page": page,
        "ctx": ctx,
        "session": ctx.session,
        "link": ctx.link,
        "hidden": partial(hidden, **{"in": ctx.namespace}),
        "carried": carried,
        "kvctl": partial(kvctl_command, namespace=ctx.namespace),
        "region": region,
        "static": lambda name: ctx.base + static_address(name),
        "notice": notice,
        "has_failed": has_failed,
        "token": TOKEN,
        "digest": DIGEST,
        "words": formatting,
        "readable": formatting.readable,
        "visible": formatting.visible,
        "time": time_tag,
        **page.values,
    }

    def part(template: str, **values: object) -> str:
        return _loader().load(template).generate(**{**names, **values}, part=part).decode()

    html = part(page.template)
    digest = hashlib.sha256("\0".join(regions.values()).encode()).hexdigest()[:16] if regions else ""
    return Rendered(html.replace(DIGEST, digest), regions, digest)
