"""Clone detection for single-member clusters. In larger clusters, ``peer.clone_detector`` detects clones."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from kvserver import limits
from kvserver.cluster.bootstrap import addresses
from kvserver.cluster.bootstrap.bootstrapper import query_statuses
from kvserver.cluster.bootstrap.join_tokens import JoinToken
from kvserver.config import Config
from kvserver.errors import ConfigError
from kvserver.node.core.engine import Engine

log = logging.getLogger(__name__)


async def watch_for_clones(
    given: Config, own_urls: Sequence[str], engine: Engine, process_id: str, fence: Callable[[str], None]
) -> None:
    """Poll the ``--join`` addresses for another process with this member's ID, until cancelled.

    Args:
        given: The configuration as provided by the operator.
        own_urls: The peer URLs that this member advertises.
        engine: The member's engine.
        process_id: The ID that this process returns in its responses.
        fence: Called if the other process serves one of ``own_urls``, which makes this one the clone.
    """
    reported: list[str] = []
    while True:
        twins = await _find_twins(given, own_urls, engine.member_id, process_id) if engine.is_alone else []
        problem = f"two members run with the ID {engine.member_id:x}: the data directory was cloned"
        if original := next((url for url in twins if url in own_urls), None):
            fence(f"{problem}, and the one at {original} remains the member")
            return
        if twins and twins != reported:
            log.error(
                "%s; stop either this process or the one at %s, and empty its --data-dir", problem, ", ".join(twins)
            )
        reported = twins
        await asyncio.sleep(limits.JOIN_CLONE_CHECK_SECONDS)


async def _find_twins(given: Config, own_urls: Sequence[str], member_id: int, process_id: str) -> list[str]:
    try:
        token = JoinToken.read(given.token_file)
    except ConfigError as error:
        # Log only at debug level, because `cert_renewer` already warns about an unreadable token file.
        log.debug("cannot check for clones: %s", error)
        return []
    answers, _ = await query_statuses(sorted({*own_urls, *await addresses.join_urls(given)}), token)
    # Find the machines that report this member's ID. Ignore a machine that has no status ("standing") yet: even if its
    # disk image is a copy of this member's, it may still choose a new ID.
    same = {url: answer for url, answer in answers.items() if answer["standing"] and answer["id"] == member_id}
    return [url for url, answer in same.items() if answer.get("process") != process_id]
