"""Decides whether a process may start with an earlier version than the active one, and explains a failed start."""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.errors import Code
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.txn import Get, Put, Version
from recipes.config.keys import HISTORY, last_good_key, readers_prefix
from recipes.config.reading.layer import Layer, Stored
from recipes.config.reading.loader import Choice, Invalid
from recipes.config.reading.watched_key import newest_revision
from recipes.config.reporting.status import Report, read_reports
from recipes.errors import ClientError, ConfigInvalidError, LeaseNotFoundError


async def check_fallbacks(
    layers: Sequence[Layer], stored: Sequence[Stored], choices: Sequence[Choice], service: str
) -> Invalid | None:
    """Refuse to start with an earlier version if another process of the same service runs with the active one.

    The starting process must then have a different model or environment, as in a faulty new release. If the service's
    processes have rejected the active version too, the start is allowed, so that a bad edit never prevents a restart.
    """
    for index, (layer, state, choice) in enumerate(zip(layers, stored, choices, strict=True)):
        error = next((one.error for one in choice.rejections if not one.candidate.is_staged), None)
        if error is None or not (state.is_reachable and state.active.raw) or service in layer.past.record.using:
            continue
        if (report := await _user_of(layer, state, service)) is not None:
            process = report.status
            note = f"Process {process.pid} on {process.host} uses that version, so this one uses no earlier one."
            if not report.has_lease:
                note += f" If it was killed, run `{layer.problems.command('forget', process.host, str(process.pid))}`."
            error.add_note(note)
            return Invalid(error, index)
    return None


async def _user_of(layer: Layer, state: Stored, service: str) -> Report | None:
    """Return a running process of the service that has accepted the active version."""
    records = await layer.store._read_reports(readers_prefix(layer.key)) if service else []
    for report in read_reports(records, (), state.active.version, newest_revision(state.rollout)):
        if report.status.service == service and report.status.state in ("current", "failed"):
            try:
                if report.named_lease:
                    await layer.store._client.lease_ttl(report.named_lease)
            except LeaseNotFoundError:
                # The record's lease has expired, so its process is no longer running.
                continue
            return report
    return None


def suspects(invalid: Invalid, layers: Sequence[Layer], stored: Sequence[Stored]) -> list[tuple[Layer, Stored]]:
    """Return the layers whose stored documents may have caused an error, starting with the most recently changed."""
    pairs = list(zip(layers, stored, strict=True))
    candidates = pairs if invalid.layer is None else [pairs[invalid.layer]]
    return sorted((pair for pair in candidates if pair[1].active.raw), key=lambda pair: -pair[1].active.version)


def start_error(
    invalid: Invalid, at_fault: Sequence[tuple[Layer, Stored]], *, reads_environment: bool
) -> ConfigInvalidError:
    """Return the error of a failed start, with notes that name the documents at fault and say how to correct them."""
    error = invalid.error
    if not at_fault:
        return error
    error.mod_revision = at_fault[0][1].active.version
    if reads_environment and invalid.depends_on_others:
        error.add_note(
            "The model also reads this process's environment, so check its variables and secret files first. "
            "Do not store a missing secret."
        )
    for layer, state in at_fault:
        version = f"version {state.active.version} of {layer.key}"
        if not state.is_reachable:
            error.add_note(f"The cluster is unreachable, so {version} came from the cache file.")
            continue
        # The commands use --unchecked, because the stored schema may be another release's, which would reject the
        # correction.
        edit = layer.problems.command("set", "FIELD=VALUE", flags=["--unchecked"])
        publish = layer.problems.command("publish", "FILE", flags=["--unchecked"])
        commands = f"`{edit}` or `{publish}`" if invalid.depends_on_others else f"`{publish}`"
        error.add_note(f"Correct {version} with {commands}. `{layer.problems.command('history')}` lists the versions.")
    return error


async def note_missing_grant(error: ConfigInvalidError, layer: Layer) -> None:
    """Add a note to ``error`` if the role may not read or write the record of the version that other processes kept."""
    client = layer.store._client
    key = last_good_key(layer.key)
    try:
        # This txn only tests permissions. Its condition is never true, but the server checks both branches anyway.
        await client.txn(when=[Version(key) < 0], then=[Get(key), Put(key, ""), Get(layer.key + HISTORY, prefix=True)])
    except ClientError as failure:
        if failure.code == Code.PERMISSION_DENIED:
            command = kvctl_command("role grant-recipe", "ROLE", "config", layer.key, namespace=client.namespace)
            error.add_note(f"To restart on the last good version after a bad edit, this user needs `{command}`.")
        else:
            error.add_note(f"The permissions for {layer.key} could not be checked: {failure}")
