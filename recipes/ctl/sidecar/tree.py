"""The commands by which programs take part that know nothing of the recipes."""

from __future__ import annotations

from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, SLICE, STOP_SIGNAL, Flag

SIDECARS = "Beside any program"

_SECOND = 1_000_000_000
_NAMESPACE = Flag("namespace", "", "what the application's client puts in front of every key")

_CHECK_TIMEOUT = Flag("check-timeout", 2 * _SECOND, "how long one check may take", kind=DURATION)
_INSTANCE = (
    _NAMESPACE,
    Flag("address", "", "where callers find the instance; beside --port, the host alone"),
    Flag("id", "", "the instance's id (a random one when not given)"),
    Flag("tag", [], "words to choose the instance by", kind=SLICE),
    Flag("meta", [], "texts about the instance, name=value,...", kind=SLICE),
    Flag("weight", "1", "its share of the calls"),
    Flag("version", "", "the version of its software"),
    Flag("format", "native", "how the record is written: native, grpc-naming or skydns"),
    Flag("ttl", 10, "seconds after which it is taken out when kvctl or the machine dies"),
    Flag("check", "", "a URL that must answer 2xx, tcp, tcp://HOST:PORT, or a shell command"),
    Flag("check-interval", 10 * _SECOND, "the pause between two checks", kind=DURATION),
    _CHECK_TIMEOUT,
    Flag("check-failures", 3, "failed checks in a row that take the instance out"),
)
_DRAIN = "how long the instance is marked as draining after SIGTERM"

_RUN_LONG = """Runs a program, and keeps it registered while it runs and passes its check.

$ kvctl run web --port 8080 --check http://127.0.0.1:8080/health -- ./server

At SIGTERM the instance leaves the service first; the program gets the signal after --drain."""

_ENV_LONG = """Runs a program with the configuration at the key, or else the keys below it, as its
environment. After a change, machines restart it one at a time. Without a program the
variables are printed for a shell.

$ kvctl env app/prod --upcase -- ./server"""

_TEMPLATE_LONG = """Writes each FILE from its Jinja2 TEMPLATE, and again when what that reads has changed, or at SIGHUP.

$ kvctl template web.j2:/etc/nginx/conf.d/web.conf --check 'nginx -t' --reload 'nginx -s reload'

  {% for one in service("web") %}server {{ one.host_port }};{% endfor %}

Functions: service(NAME[, TAG]), services(), key(NAME[, DEFAULT]), ls(FOLDER), tree(FOLDER),
env(NAME[, DEFAULT]), resolve(HOST). Filters: from_json, to_json, from_yaml, to_yaml, split_url,
scale_weights(MAX).

A failed check or reload puts the old file back, and is retried. During an outage, files stay."""

_DNS_LONG = """Answers A, AAAA, SRV and TXT questions for SERVICE.service.kv, TAG.SERVICE.service.kv and
_SERVICE._tcp.service.kv with the instances that want calls; from memory, so also while the
servers are away.

$ kvctl dns &
$ dig @127.0.0.1 -p 8600 web.service.kv SRV"""


def sidecar_commands() -> tuple[Command, ...]:
    """Declare them."""
    return (
        Command(
            "run <service> -- <program> [argument...]",
            "Runs a program as an instance of a service",
            "recipes.ctl.sidecar.service:run",
            flags=(
                *_INSTANCE,
                Flag("port", 0, "the program's port, also as $PORT and {port}; --port 0 for any free one"),
                Flag("drain", 12 * _SECOND, _DRAIN, kind=DURATION),  # a template's --max-wait, and its reload
                KILL_AFTER,
                STOP_SIGNAL,
            ),
            long=_RUN_LONG,
            group=SIDECARS,
        ),
        Command(
            "register <service>",
            "Keeps an instance registered that runs elsewhere, until a signal",
            "recipes.ctl.sidecar.service:register",
            flags=(*_INSTANCE, Flag("port", 0, "the instance's port"), Flag("drain", 0, _DRAIN, kind=DURATION)),
            group=SIDECARS,
        ),
        Command(
            "env <key> [-- <program> [argument...]]",
            "Runs a program with settings as its environment",
            "recipes.ctl.sidecar.env:run",
            flags=(
                _NAMESPACE,
                Flag("upcase", False, "write the names in capitals"),
                Flag("name-prefix", "", "what every name begins with"),
                Flag("format", "", "json, yaml or toml (by the key's ending when not given)"),
                Flag("label", [], "what this instance is to staged releases, name=value,...", kind=SLICE),
                Flag("once", False, "never restart the program"),
                Flag("wait", _SECOND, "restart when nothing has changed for so long", kind=DURATION),
                Flag("check", "", "what a restarted program must pass: a URL, tcp://HOST:PORT, or a shell command"),
                _CHECK_TIMEOUT,
                Flag("start-timeout", 60 * _SECOND, "how soon a restarted program must be ready", kind=DURATION),
                Flag("settle", 5 * _SECOND, "how long it must then run before the next one restarts", kind=DURATION),
                KILL_AFTER,
                STOP_SIGNAL,
            ),
            long=_ENV_LONG,
            group=SIDECARS,
        ),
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
