"""The commands by which programs take part that know nothing of the recipes."""

from __future__ import annotations

from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import DURATION, SLICE, Flag

SIDECARS = "Beside any program"

_SECOND = 1_000_000_000
_NAMESPACE = Flag("namespace", "", "what the application's client puts in front of every key")

_TEMPLATE_LONG = """Writes each FILE from its Jinja2 TEMPLATE, and again when what that reads has changed, or at SIGHUP.

$ kvctl template web.j2:/etc/nginx/conf.d/web.conf --check 'nginx -t' --reload 'nginx -s reload'

  {% for one in service("web") %}server {{ one.host_port }};{% endfor %}

Functions: service(NAME[, TAG]), services(), key(NAME[, DEFAULT]), ls(FOLDER), tree(FOLDER),
env(NAME[, DEFAULT]). Filters: from_json, to_json, from_yaml, to_yaml, split_url.

A failed check or reload puts the old file back. While the servers are away, files stay."""

_DNS_LONG = """Answers A, AAAA, SRV and TXT questions for SERVICE.service.kv, TAG.SERVICE.service.kv and
_SERVICE._tcp.service.kv with the instances that want calls; from memory, so also while the
servers are away.

$ kvctl dns &
$ dig @127.0.0.1 -p 8600 web.service.kv SRV"""


def sidecar_commands() -> tuple[Command, ...]:
    """Declare them."""
    return (
        Command(
            "template [TEMPLATE:FILE ...]",
            "Keeps files current with services and keys",
            "recipes.ctl.sidecar.template:run",
            flags=(
                _NAMESPACE,
                Flag("check", "", "shell command that accepts the new file; with {file} in it, before the rename"),
                Flag("reload", "", "shell command that makes the program read the new file"),
                Flag("reload-timeout", 30 * _SECOND, "how long a check or a reload may take", kind=DURATION),
                Flag("mode", "", "permissions of the file, such as 640 (those that it has when not given)"),
                Flag("config", "", "TOML file with a [[template]] for each file"),
                Flag("allow-empty", False, "let a list become empty, instead of keeping its last entries"),
                Flag("wait", 2 * _SECOND, "write when nothing has changed for so long", kind=DURATION),
                Flag("max-wait", 10 * _SECOND, "write at the latest so long after a change", kind=DURATION),
                Flag("once", False, "write the files and end; exit code 1 if one failed"),
                Flag("dry-run", False, "print what would change and end"),
            ),
            long=_TEMPLATE_LONG,
            group=SIDECARS,
        ),
        Command(
            "dns",
            "Answers DNS questions for services",
            "recipes.ctl.sidecar.dns:run",
            flags=(
                _NAMESPACE,
                Flag("listen", ["127.0.0.1:8600"], "addresses for UDP and TCP; port 0 for any free one", kind=SLICE),
                Flag("domain", "kv", "what all names end in"),
                Flag("ttl", 5 * _SECOND, "how long resolvers may keep an answer", kind=DURATION),
            ),
            long=_DNS_LONG,
            group=SIDECARS,
        ),
    )
