"""What a program says about its configuration to its editors: the schema of its model, and versions that it refused.

Both are keys beside the configuration. A refusal is written only while the refused version is in force, and every
change of the configuration removes them all. So there are at most as many as there are instances, and none about an old
version.

A program that may only read its configuration goes on without telling.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

import orjson

from recipes._base.lifecycle import Condition
from recipes.client.backoff import Backoff
from recipes.client.client import Client
from recipes.client.txn import Compare, Put
from recipes.client.types import Json, KeyValue
from recipes.config.schema import schema_key
from recipes.errors import ClientError, DeadlineExceededError, OutcomeUnknownError, UnavailableError

logger = logging.getLogger(__name__)


def refusals_prefix(key: str) -> str:
    """Return what the keys of a configuration's refusals begin with; the instance's name follows."""
    return f"{key}@refused/"


@dataclass(frozen=True, slots=True)
class ConfigRefusal:
    """An instance that does not use the version in force.

    Attributes:
        instance: Who: the name that the program gave, by default its host's.
        version: The version that it refused.
        reason: What is wrong, with the field's place; without values.
        when: When it was refused, by the clock of the instance.
    """

    instance: str
    version: int
    reason: str
    when: datetime


def read_refusal(key: str, item: KeyValue) -> ConfigRefusal | None:
    """Return the refusal that a key holds, None if somebody else wrote it."""
    try:
        record = orjson.loads(item.value)
        return ConfigRefusal(
            item.key.removeprefix(refusals_prefix(key)),
            int(record["version"]),
            str(record["reason"]),
            datetime.fromisoformat(record["when"]),
        )
    except (ValueError, KeyError, TypeError):
        return None


class Reports:
    """Tells the servers on a task of its own, so that no outage and no missing right holds up the program.

    Args:
        client: The client.
        key: The configuration's key.
        instance: Who this is.
        schema: The schema of the program's model; None to leave the stored one alone.
    """

    def __init__(self, client: Client, key: str, instance: str, schema: Mapping[str, Json] | None) -> None:
        self._client = client
        self._key = key
        self._instance = instance
        self._schema = schema
        self._refused: tuple[ConfigRefusal, Compare] | None = None
        self._condition = Condition()

    def refuse(self, version: int, reason: str, unchanged: Compare) -> None:
        """Have it told that this instance refused a version.

        Args:
            version: The refused version.
            reason: What is wrong.
            unchanged: Holds as long as that version is there.
        """
        self._refused = ConfigRefusal(self._instance, version, reason, datetime.now(UTC)), unchanged
        self._condition.notify_all()

    async def run(self) -> None:
        """Tell, for ever."""
        if self._schema is not None:
            await self._persist(lambda: self._store_schema(dict(self._schema or {})))
        while True:
            while self._refused is None:
                await self._condition.wait()
            (refusal, unchanged), self._refused = self._refused, None
            await self._persist(partial(self._store_refusal, refusal, unchanged))

    async def _persist(self, step: Callable[[], Awaitable[None]]) -> None:
        """Try until the servers answer, whatever the answer."""
        backoff = Backoff()
        while True:
            try:
                return await step()
            except (UnavailableError, DeadlineExceededError, OutcomeUnknownError):
                await backoff.pause()
            except ClientError as error:
                logger.info("configuration %s: its editors are not told: %s", self._key, error)
                return None
            except RuntimeError:
                if not self._client._core.channel.closed:
                    raise
                return None  # the program ends

    async def _store_schema(self, schema: dict[str, Json]) -> None:
        text = orjson.dumps(schema, option=orjson.OPT_INDENT_2)
        stored = await self._client.get(schema_key(self._key))
        if stored is None or stored.value != text:
            await self._client.put(schema_key(self._key), text)

    async def _store_refusal(self, refusal: ConfigRefusal, unchanged: Compare) -> None:
        record = {
            "version": refusal.version,
            "reason": refusal.reason,
            "when": refusal.when.isoformat(timespec="seconds"),
        }
        key = refusals_prefix(self._key) + refusal.instance
        await self._client.txn(when=[unchanged], then=[Put(key, orjson.dumps(record))])
