"""Watch a configuration and apply or reject each change atomically.

The configuration is read at one revision, parsed and validated against the model before it is swapped in. An invalid
version is rejected, counted and reported, and the last good one stays active.

There are two mirrors: the document and the canary rollout. A promotion or abort is a single txn, but its events may
arrive separately. When the rollout is deleted, the document is therefore re-read before anything is applied, so an
instance never briefly reverts to the old version.

If the cluster comes back with a different store (wiped, or restored from a backup), the mirrors list it again and the
result is applied like any other change. An older configuration then becomes active. An invalid one is rejected, as is a
missing one if there is no default or ``on_deleted="keep"``.

Startup succeeds whenever there is something to start with. If the active configuration is invalid, that is the newest
valid version in the store or the cache. If the cluster is unreachable, it is the cache. The default comes last.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Generic, Literal, NamedTuple, Self

from kvserver.proto import kv_pb2
from recipes._base.arguments import duration
from recipes._base.callables import call_listener
from recipes._base.lifecycle import Condition, Openable, start_detached
from recipes._base.loggers import get_logger
from recipes._core.file_cache import FileCache, Snapshot, State
from recipes._core.prefix_mirror import Change, Mirror
from recipes.client.client import Client
from recipes.client.event_loops.background import call_user_code
from recipes.client.event_loops.forking import keep, register_after_fork
from recipes.client.event_loops.loop_shutdown import start_later
from recipes.client.idempotent_writes import shielded
from recipes.client.key_ranges import to_bytes
from recipes.client.retry import Retry
from recipes.client.txn import Compare, ModRevision
from recipes.config.binding import Binding, LoadedConfig, Model, raw_of
from recipes.config.callbacks import Callbacks
from recipes.config.document import DocumentFormat, Raw
from recipes.config.fallback import newest_valid
from recipes.config.keys import STAGED
from recipes.config.model_tree import editable_copy
from recipes.config.reload_problems import ReloadProblems, describe_version
from recipes.config.reports import Reports
from recipes.config.rollout import decode_staged
from recipes.config.status import Progress
from recipes.config.store import ConfigStore
from recipes.errors import ClientError, ConfigInvalidError, DeadlineExceededError, UnavailableError

logger = get_logger("recipes.config.follower")


class _Active(NamedTuple, Generic[Model]):
    """What the application sees. It is replaced by one assignment, so any thread may read it."""

    model: Model | None = None
    version: int = 0
    is_staged: bool = False


class Reloader(Openable, Generic[Model]):
    """The reload logic of :class:`~recipes.config.hot_config.HotConfig`, which documents the arguments."""

    _service = ""
    """The name under which rejections are reported."""

    def __init__(
        self,
        client: Client,
        store: ConfigStore,
        binding: Binding[Model],
        format: DocumentFormat | None,
        *,
        default: Model | None,
        cache: str | Path | None,
        labels: Mapping[str, str],
        instance: str,
        debounce: float | timedelta,
        debounce_max: float | timedelta,
        resync: float | timedelta,
        store_schema: bool,
        on_deleted: Literal["default", "keep"],
        wait: bool,
    ) -> None:
        if on_deleted not in ("default", "keep"):
            raise ValueError(f'on_deleted={on_deleted!r}: must be "default" or "keep"')
        self._wait_for_cluster = wait
        self._keeps = on_deleted == "keep"
        self._debounce = duration("debounce", debounce, zero=True)
        self._debounce_max = duration("debounce_max", debounce_max)
        self._resync = duration("resync", resync)
        self._format = format
        self._binding = binding
        self.store = store
        self.refused = 0
        self.last_error: ConfigInvalidError | None = None
        self.unknown_fields: dict[str, str] = {}
        key = store.key
        self._key = key
        self._default = None if default is None else binding.with_flag_paths(default)
        binding.generated.remember(self._default)
        self._problems = ReloadProblems(client, logger, key, is_tree=format is None)
        self._labels = labels
        self._instance = instance
        self._stores_schema = store_schema
        self._rng = random.Random()
        self._callbacks: Callbacks[Model] = Callbacks(key)
        self._invalid_callbacks: list[Callable[[ConfigInvalidError], object]] = []
        prefix = to_bytes(f"{key}/" if format is None else key)
        staged = to_bytes(key + STAGED)
        self._prefix = client.namespace + prefix
        self._staged_key = client.namespace + staged
        self._cache = FileCache(cache, self._prefix) if cache is not None else None
        self._client = client
        self._mirror = Mirror(
            client,
            prefix,
            on_change=self._on_document_change,
            on_failed=self._on_mirror_failed,
            on_watching=self._problems.offline.clear,
            subject=f"configuration {key}",
            single=format is not None,
            reported_as=("config", key),
        )
        self._release = Mirror(
            client,
            staged,
            on_change=self._on_rollout_change,
            on_failed=self._on_mirror_failed,
            subject=f"the canary rollouts of configuration {key}",
            single=True,
        )
        self._reset()
        register_after_fork(self)

    def _reset(self) -> None:
        """Forget what was loaded. The callbacks stay."""
        self._mirror.reset()
        self._release.reset()
        self._callbacks.drop_changes()
        self._was_stored = False  # distinguishes a deleted configuration from one that never existed
        self.refused = 0
        self.last_error = None
        self.unknown_fields = {}
        self._progress_listener: Callable[[], None] | None = None
        self._seen = (0, 0)  # the active and the canary version that were last applied or rejected
        self._active: _Active[Model] = _Active()
        self._applied: LoadedConfig[Model] | None = None  # the application gets a copy, which it may edit
        self._is_outdated = False  # the mirrors have changed since they were last read
        self._applying: asyncio.Task[None] | None = None
        self._rejected_rollout = 0
        self._started_offline = False
        self._condition = Condition()
        self._burst_since: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._catching_up: asyncio.Task[None] | None = None

    def after_fork(self) -> None:
        """Resume in a forked child. The mirrors restart on their own; the parent's tasks are dropped."""
        keep((self._tasks, self._timer, self._catching_up, self._applying))
        self._applying = None
        self._progress_listener = None
        self._callbacks.forget()
        is_open = bool(self._tasks)
        self._tasks = []
        self._timer = None
        self._burst_since = None
        self._catching_up = None
        if is_open:
            self._client._core.resume_in_child(self._resume)

    def _resume(self) -> None:
        self._start_tasks()
        self._catching_up = start_detached(self._catch_up())

    # mirror callbacks

    def _on_document_change(self, changes: list[Change]) -> None:
        self._apply_soon()

    def _on_rollout_change(self, changes: list[Change]) -> None:
        if not self._tasks:
            self._is_outdated = True  # open() applies it
            return
        gone = max((change.revision for change in changes if change.new is None), default=0)
        if gone > self._mirror.revision:
            if self._catching_up is None:
                self._catching_up = start_detached(self._catch_up())
            return
        self._apply_soon()

    async def _catch_up(self) -> None:
        """Bring the document up to the revision at which the rollout ended, then apply it."""
        retry = Retry(logger, f"configuration {self._key}")
        while self._release.revision > self._mirror.revision:
            try:
                await self._mirror.resync()
            except ClientError as error:
                await retry.backoff(error)
            else:
                if self._release.revision > self._mirror.revision:  # the store was replaced
                    await retry.backoff()
        self._catching_up = None
        self._apply_soon()

    def _on_mirror_failed(self, error: ClientError) -> None:
        logger.log(self._mirror.end_level, "configuration %s stopped reloading: %s", self._key, error)

    def _apply_soon(self) -> None:
        if not self._tasks or self._catching_up is not None:
            self._is_outdated = True
            return
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._debounce <= 0:
            self._start_applying()
            return
        if self._burst_since is None:
            self._burst_since = loop.time()
        delay = min(self._debounce, max(0.0, self._burst_since + self._debounce_max - loop.time()))
        self._timer = start_later(delay, self._start_applying)

    # applying

    def _start_applying(self) -> None:
        self._timer = None
        self._burst_since = None
        self._is_outdated = True
        if self._applying is None or self._applying.done():
            self._applying = start_detached(self._apply_until_current())

    async def _apply_until_current(self) -> None:
        while self._is_outdated and self._catching_up is None:
            await self._apply()

    async def _apply(self) -> None:
        """Parse the mirrored state and apply or reject it. The mirrors may advance during validation."""
        self._is_outdated = False
        document = dict(self._mirror.state)
        release = dict(self._release.state)
        revision = self._mirror.revision
        seen = (newest_revision(document), newest_revision(release))
        self._was_stored |= bool(document)
        staged = await self._read_rollout(release)
        try:
            self._activate(staged or await self._read(document), {**document, **release}, staged=staged is not None)
        except ConfigInvalidError as error:
            error.mod_revision = newest_revision(document)
            if self._applied is None:
                self._seen = seen
                raise
            if self._active.is_staged:  # the rollout has ended, so its version must not stay in use
                await self._fall_back(leaves_rollout=True)
            self._reject_document(error)
            if self._started_offline and revision:
                self._tasks.append(start_detached(self._refresh_fallback(error)))
        else:
            self._problems.document.clear()
        if revision and staged is None:
            self._started_offline = False
        self._seen = seen
        self._notify()

    async def _read_rollout(self, state: State) -> LoadedConfig[Model] | None:
        """Return the canary rollout if it is valid and targets this instance."""
        item = state.get(self._staged_key)
        if item is not None and item.mod_revision == self._rejected_rollout:
            return None
        self._problems.rollout.clear()
        if item is None:
            return None
        try:
            release = decode_staged(item.value, item.mod_revision)
            if not release.audience.includes(self._key, self._instance, self._labels):
                return None
            return await self._load(raw_of(release.document, self._format), item.mod_revision)
        except (ValueError, TypeError, KeyError, ConfigInvalidError) as error:
            self._rejected_rollout = item.mod_revision
            reason = error.reason if isinstance(error, ConfigInvalidError) else str(error)
            unchanged = ModRevision(self._key + STAGED) == item.mod_revision
            self._reports.refuse(item.mod_revision, reason, unchanged, None, None)
            self._problems.reject_rollout(item.mod_revision, reason)
            message = f"the canary rollout of {self._key} is invalid: {reason}"
            self._reject(ConfigInvalidError(message, reason=reason, mod_revision=item.mod_revision))
            return None

    async def _refresh_fallback(self, error: ConfigInvalidError) -> None:
        """After starting offline, switch to a newer valid version if the store has one."""
        await self._fall_back()
        if self.last_error is error:
            self._report_document(error)
        self._notify()

    async def _last_good(self, cached: Snapshot | None) -> LoadedConfig[Model] | None:
        """Return the newest valid version in the store or the cache, or None.

        Args:
            cached: The cached state from before this process started.
        """
        found = None
        if self._mirror.revision:  # 0 means the cluster is unreachable
            raw = self._raw(self._mirror.state)
            active = newest_revision(self._mirror.state)
            found = await newest_valid(self._client, self.store, self._binding, self._format, raw, active)
        if cached is not None:
            document = {key: item for key, item in cached.state.items() if key != self._staged_key}
            raw = self._raw(document)
            version = newest_revision(document)
            is_newer = found is None or version > found.version
            if raw and is_newer:
                with suppress(ConfigInvalidError):
                    found = await call_user_code(self._binding.load, raw, version)
        return found

    async def _fall_back(self, cached: Snapshot | None = None, *, leaves_rollout: bool = False) -> bool:
        """Activate the last good version, or else the default. Return whether a configuration is available."""
        found = await self._last_good(cached)
        if found is None and self._default is not None:
            found = LoadedConfig(self._default, {}, 0)
        has_config = self._applied is not None
        if found is None:
            return has_config
        if has_config and found.version <= self._active.version and not leaves_rollout:
            return True
        logger.info("configuration %s: falling back to %s", self._key, describe_version(found.version))
        error = self.last_error
        kept = {
            self._prefix + key: kv_pb2.KeyValue(key=self._prefix + key, value=value, mod_revision=found.version)
            for key, value in found.raw.items()
        }
        self._activate(found, {**kept, **self._release.state}, staged=False)
        self.last_error = error
        return True

    def _raw(self, state: State) -> Raw:
        return {key[len(self._prefix) :]: item.value for key, item in state.items()}

    async def _read(self, state: State) -> LoadedConfig[Model]:
        """Load the configuration from the state of the document's keys.

        Raises:
            ConfigInvalidError: The configuration is invalid or missing.
        """
        raw = self._raw(state)
        was_empty = self._applied is not None and not self._applied.raw
        if raw or was_empty:
            return await self._load(raw, newest_revision(state))
        if self._keeps and self._was_stored:
            raise ConfigInvalidError(f"{self._key} was deleted: publish it again", reason="it was deleted")
        if self._default is not None:
            return LoadedConfig(self._default, raw, 0)
        raise ConfigInvalidError(
            f"there is no configuration at {self._key}: store one, or pass default=", reason="it does not exist"
        )

    async def _load(self, raw: Raw, version: int) -> LoadedConfig[Model]:
        if self._applied is not None and raw == self._applied.raw:  # same content as the active version
            return replace(self._applied, version=version)
        loaded = await call_user_code(self._binding.load, raw, version)
        if reason := "; ".join(loaded.new_errors(self._applied)):
            raise ConfigInvalidError(f"{self._key} is ambiguous: {reason}", reason=reason)
        return loaded

    def _activate(self, new: LoadedConfig[Model], state: State, *, staged: bool) -> None:
        """Activate a configuration.

        Args:
            new: The configuration.
            state: The keys of the document and the canary rollout, for the cache.
            staged: Whether ``new`` is the canary version.
        """
        old = self._applied
        self._applied = new
        is_deleted = old is not None and bool(old.raw) and not new.raw
        if is_deleted and self._was_stored:
            logger.warning(
                'configuration %s was deleted: using the default; on_deleted="keep" keeps the last good one',
                self._key,
            )
        current = self._active.model
        is_unchanged = old is not None and old.model is new.model and current == new.model
        if current is None or not is_unchanged:
            current = editable_copy(new.model)
        self._active = _Active(current, new.version, staged)
        if staged:
            self._reports.confirm(new.version)
        self.unknown_fields = new.unknown_fields
        if not self._rejected_rollout or self._rejected_rollout not in _versions(self._release.state):
            self.last_error = None
        self._log_mistakes(new, old)
        if self._cache is not None:
            self._cache.save(state)
        if old is not None and old.model != new.model:
            suffix = " (staged)" if staged else ""
            logger.info("configuration %s: version %d is active%s", self._key, new.version, suffix)
            self._callbacks.tell(old.model, current)

    def _log_mistakes(self, new: LoadedConfig[Model], old: LoadedConfig[Model] | None) -> None:
        """Warn about content that is valid but probably unintended."""
        if new.raw.get(b"", b"-").strip() == b"":
            logger.warning("configuration %s: the document is empty, so every field has its default", self._key)
        for name, meant in new.unknown_fields.items():
            if old is None or name not in old.unknown_fields:
                hint = f": did you mean {meant!r}?" if meant else ""
                logger.warning("configuration %s: ignoring the unknown field %r%s", self._key, name, hint)
        for note in (*new.notes.warnings, *new.new_errors(old)):
            if old is None or note not in old.notes.warnings:
                logger.warning("configuration %s uses an ambiguous value: %s", self._key, note)

    def _unchanged(self, version: int) -> Compare:
        """Return a txn comparison that holds while this version is still active."""
        if self._format is None:
            return ModRevision(f"{self._key}/", prefix=True) < version + 1
        return ModRevision(self._key) == version

    def _reject_document(self, error: ConfigInvalidError) -> None:
        self._report_document(error)
        self._reject(error)

    def _report_document(self, error: ConfigInvalidError) -> None:
        """Store the rejection of the active version and the version used instead, for editors and new processes."""
        self._problems.reject_document(error, self._active.version)
        used = self._applied
        is_shared = used is not None and not self._active.is_staged and 0 < used.version <= self._mirror.revision
        kept = (used.raw, used.version) if used is not None and is_shared else None
        if version := error.mod_revision:
            self._reports.refuse(version, error.reason, self._unchanged(version), self._active.version, kept)

    def _reject(self, error: ConfigInvalidError) -> None:
        """Keep the current configuration and notify the application."""
        self.refused += 1
        self.last_error = error
        for callback in list(self._invalid_callbacks):
            call_listener(f"configuration {self._key}: an on_invalid callback", callback, error)

    async def _resync_loop(self) -> None:
        while True:
            await asyncio.sleep(self._resync * (0.5 + self._rng.random()))
            try:
                await self._release.resync()
                await self._mirror.resync()
            except ClientError as error:
                logger.info("configuration %s: %s", self._key, error)

    # for the reader record

    def _follow_progress(self, listener: Callable[[], None] | None) -> None:
        self._progress_listener = listener

    def _notify(self) -> None:
        self._condition.notify_all()
        if self._progress_listener is not None:
            self._progress_listener()

    async def _settled_progress(self) -> Progress:
        """Return the progress once the callbacks have seen it."""
        await self._callbacks.wait_until_idle()
        return Progress(*self._seen, self._active.version, self._active.is_staged, self.last_error is not None)

    # lifecycle

    async def open(self) -> Self:
        """Load the configuration and start watching for changes. A closed configuration can be opened again.

        Raises:
            ConfigInvalidError: No valid configuration is stored or cached, and there is no default.
            ClientError: The initial read failed, and there is no cache or default.
        """
        if self._mirror.closed:
            self._reset()
        schema = await call_user_code(self._binding.shared_schema, self._default) if self._stores_schema else None
        self._reports = Reports(self._client, self._key, self._instance, schema, self._service)
        cached = None if self._cache is None else self._cache.load()
        if cached is None and not self._wait_for_cluster and self._default is not None:
            cached = Snapshot({}, 0.0)
        try:
            # Order matters: a rollout promoted between the two reads shows up in the document.
            cached = await self._start(self._release, cached)
            cached = await self._start(self._mirror, cached)
            self._started_offline = self._mirror.revision == 0
            if self._keeps and not self._mirror.state:
                self._was_stored = await self._last_good(cached) is not None
            try:
                await self._apply()
            except ConfigInvalidError as error:
                if not await self._fall_back(cached):
                    if self._mirror.state:
                        error.add_note(
                            f"Store a valid one first: `{self._problems.command('history')}` lists the versions, "
                            f"`{self._problems.command('rollback')} VERSION` goes back to one."
                        )
                    raise
                self._reject_document(error)
        except BaseException:
            await shielded(self._stop())
            raise
        if not self._mirror.revision:
            self._problems.start_offline(self._active.version)
        self._start_tasks()
        if self._is_outdated:
            self._catching_up = start_detached(self._catch_up())
        return self

    async def _start(self, mirror: Mirror, cached: Snapshot | None) -> Snapshot | None:
        """Start a mirror. Return the snapshot to start from if the cluster is unreachable."""
        is_rollout = mirror is self._release
        reachable = is_rollout or self._release.revision > 0
        try:
            await mirror.start(_part(cached, self._staged_key, is_rollout=is_rollout), wait=reachable)
        except (UnavailableError, DeadlineExceededError) as error:
            if self._default is None:
                raise
            logger.info("configuration %s: %s; starting with the default", self._key, error)
            cached = Snapshot({}, 0.0)
            await mirror.start(cached, wait=False)
        return cached

    def _start_tasks(self) -> None:
        self._callbacks.start()
        self._tasks = [start_detached(run) for run in (self._resync_loop(), self._reports.run())]

    async def close(self) -> None:
        """Stop watching. ``current`` keeps its last value. Closing completes even if cancelled."""
        for pending in (self._timer, self._applying):
            if pending is not None:
                pending.cancel()
        await shielded(self._stop())

    async def _stop(self) -> None:
        await self._release.close()
        await self._mirror.close()
        tasks = self._tasks
        self._tasks = []
        tasks += [task for task in (self._catching_up, self._applying) if task is not None]
        for task in tasks:
            task.cancel()
        await self._callbacks.close()
        if tasks:
            await asyncio.wait(tasks)
        self._problems.discard()
        if self._cache is not None:
            await self._cache.close()


def _part(cached: Snapshot | None, release: bytes, *, is_rollout: bool) -> Snapshot | None:
    """Return the part of a cached snapshot that holds the canary rollout, or everything else."""
    if cached is None:
        return None
    state = {key: item for key, item in cached.state.items() if (key == release) is is_rollout}
    return Snapshot(state, cached.age_seconds)


def newest_revision(state: Mapping[bytes, kv_pb2.KeyValue]) -> int:
    return max(_versions(state), default=0)


def _versions(state: Mapping[bytes, kv_pb2.KeyValue]) -> list[int]:
    return [item.mod_revision for item in state.values()]
