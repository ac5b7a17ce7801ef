"""The permission that a lock needs if its name has placeholders. No I/O."""

from __future__ import annotations

from string import Formatter

from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.key_ranges import to_text
from recipes.errors import ClientError


def lock_prefix(template: str) -> str:
    """Return the prefix of the keys of all locks that a name with placeholders can stand for.

    >>> lock_prefix("reindex"), lock_prefix("orders/{order_id}/items"), lock_prefix("{{a}}-{b}")
    ('reindex/', 'orders/', '{a}-')
    """
    prefix = ""
    for literal, placeholder, _, _ in Formatter().parse(template):
        prefix += literal
        if placeholder is not None:
            return prefix
    return f"{prefix}/"


def advise_for_template(error: ClientError, template: str, namespace: bytes) -> None:
    """Make a permission error suggest a grant for all locks of a name template, instead of only the denied lock."""
    denial, has_advice, _ = error.message.partition(": kvctl ")
    if not has_advice:
        return
    prefix = lock_prefix(template)
    if not prefix:
        advice = f"start the name {template!r} with fixed text, so that one grant covers all of its values"
    elif prefix.endswith("/") and prefix.strip("/"):
        advice = kvctl_command("role grant-recipe", "ROLE", "lock", prefix, namespace=namespace)
    else:
        keys = to_text(namespace) + prefix
        advice = kvctl_command("role grant-permission", "ROLE", "readwrite", keys, flags=["--prefix"], namespace="")
    error.message = f"{denial}: {advice}"
    error.args = (error.message,)
