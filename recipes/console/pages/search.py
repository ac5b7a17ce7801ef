"""The search over all keys and values."""

from __future__ import annotations

from recipes.console.formatting import readable
from recipes.console.request_context import Page, Visit
from recipes.console.search import Portion, parts_of, search


async def show(visit: Visit) -> Page:
    """Show one portion of the search; scripts ask for the next ones until there is none, or until somebody stops."""
    query = visit.query
    text, below = query.raw("for"), query.raw("below")
    portion = Portion((), 0, b"")
    if text:
        counted = visit.monitor.counts_quickly
        portion = await search(visit.kv, text, below=below, start=query.raw("from"), counted=counted)
    wanted = readable(text)
    details = {
        "wanted": wanted,
        "text": text,
        "below": below,
        "portion": portion,
        "searched": query.number("searched") + portion.searched,
        "hits": [
            (hit.key, parts_of(readable(hit.key), wanted), parts_of(readable(hit.around), wanted))
            for hit in portion.hits
        ],
    }
    return Page("search.html", f"Search for {wanted}" if wanted else "Search", details)
