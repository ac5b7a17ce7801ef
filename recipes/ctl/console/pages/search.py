"""The search page for keys and values."""

from __future__ import annotations

from recipes.ctl.console.formatting import readable, visible
from recipes.ctl.console.request_context import Page, RequestContext
from recipes.ctl.console.search import SearchBatch, parts_of, search


async def show(ctx: RequestContext) -> Page:
    """Show one batch of results. The page's script requests more until the search ends or the user stops it."""
    query = ctx.query
    text, below = query.raw("for"), query.raw("below")
    portion = SearchBatch((), 0, b"")
    if text:
        counted = ctx.monitor.counts_quickly
        portion = await search(ctx.kv, text, below=below, start=query.raw("from"), counted=counted)
    wanted = readable(text)
    details = {
        "wanted": wanted,
        "text": text,
        "below": below,
        "portion": portion,
        "searched": query.number("searched") + portion.searched,
        "hits": [
            (hit.key, parts_of(visible(hit.key), wanted), parts_of(readable(hit.around), wanted))
            for hit in portion.hits
        ],
    }
    return Page("search.html", f"Search for {wanted}" if wanted else "Search", details)
