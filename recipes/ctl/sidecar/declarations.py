"""Declares the sidecar commands, for programs that do not use the library."""

from __future__ import annotations

from recipes.ctl.core.commands import APPLICATION, Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, SLICE, STOP_SIGNAL, Flag

SIDECARS = "Sidecar commands"

_SECOND = 1_000_000_000
_NAMESPACE = Flag("namespace", "", "key prefix of the application's client")

_CHECK_TIMEOUT = Flag("check-timeout", 2 * _SECOND, "timeout for each health check", kind=DURATION)
_INSTANCE = (
    _NAMESPACE,
    Flag("address", "", "address to advertise; with --port, only the host"),
    Flag("id", "", "instance ID (default: random)"),
    Flag("tag", [], "tags for selecting the instance", kind=SLICE),
    Flag("meta", [], "key-value labels (name=value,...)", kind=SLICE),
    Flag("weight", "1", "load-balancing weight"),
    Flag("version", "", "software version of the instance"),
    Flag("format", "native", "record format: native, grpc-naming or skydns"),
    Flag("ttl", 10, "seconds until the instance is deregistered if kvctl or the machine dies"),
    Flag("check", "", "health check: a URL that must return 2xx, tcp, tcp://HOST:PORT, or a shell command"),
    Flag("check-interval", 10 * _SECOND, "interval between health checks", kind=DURATION),
    _CHECK_TIMEOUT,
    Flag("check-failures", 3, "consecutive failed checks after which the instance is taken out of service"),
)
_DRAIN = "how long the instance is marked as draining after SIGTERM"

_RUN_LONG = """Runs a program and keeps it registered while it is running and passes its health check.

$ kvctl run web --port 8080 --check http://127.0.0.1:8080/health -- ./server

On SIGTERM the instance is drained first; the program receives the signal after --drain."""

_PLAN_LONG = """Imports a Service and compares its declarations with the store, in its namespace. It starts no
service and writes nothing. It exits with 7 if a finding needs a decision, such as a new group
that would replay old messages, or waiting jobs that do not fit the new code. With --strict, so
does a warning, such as for a renamed setting. Run it as the service's user to check its
permissions too.

$ kvctl plan shop.orders:svc --strict
$ kvctl plan prices:svc --renamed-from pricing
$ kvctl plan django.tasks:default_task_backend"""

_SERVE_LONG = """Runs the handlers of a Service without a web server. It registers only with --register.

$ kvctl serve shop.orders:svc --task-concurrency 8
$ kvctl serve shop.orders:svc --pools imports --concurrency 8

Handlers without pool= are in the pool "default". --concurrency limits all handlers together;
the concurrency= of each still applies. It defaults to 1, or for a task to --task-concurrency.

The module is imported from the current directory. If DJANGO_SETTINGS_MODULE is then set, Django
is set up before the modules in include= are imported. At SIGTERM or SIGINT running handlers finish
first. Connection flags replace the environment's settings, but not Service(endpoints=...)."""

_ENV_LONG = """Runs a program with environment variables from the configuration at the key, or else from the
keys under it. A change triggers a rolling restart, one machine at a time. Without a program,
prints the variables as shell exports.

$ kvctl env app/prod --upcase -- ./server"""

_TEMPLATE_LONG = """Renders each Jinja2 TEMPLATE to its FILE, and again when its data changes or on SIGHUP.

$ kvctl template web.j2:/etc/nginx/conf.d/web.conf --check 'nginx -t' --reload 'nginx -s reload'

  {% for one in service("web") %}server {{ one.host_port }};{% endfor %}

Functions: service(NAME[, TAG]), services(), key(NAME[, DEFAULT]), ls(FOLDER), tree(FOLDER),
env(NAME[, DEFAULT]), resolve(HOST). Filters: from_json, to_json, from_yaml, to_yaml, split_url,
scale_weights(MAX).

A failed check or reload restores the old file and is retried. Files are kept during an outage."""

_DNS_LONG = """Answers A, AAAA, SRV and TXT queries for SERVICE.service.kv, TAG.SERVICE.service.kv and
_SERVICE._tcp.service.kv with the instances that are up. Responses are served from memory, so
DNS keeps working while the cluster is unreachable.

$ kvctl dns &
$ dig @127.0.0.1 -p 8600 web.service.kv SRV"""


def sidecar_commands() -> tuple[Command, ...]:
    """Declare the sidecar commands."""
    return (
        Command(
            "run <service> -- <program> [argument...]",
            "Runs a program as an instance of a service",
            "recipes.ctl.sidecar.register:run",
            flags=(
                *_INSTANCE,
                Flag("port", 0, "the program's port, passed as $PORT and {port}; 0 picks a free port"),
                # The default covers the 10 s default of `template --max-wait`, plus time for the reload.
                Flag("drain", 12 * _SECOND, _DRAIN, kind=DURATION),
                KILL_AFTER,
                STOP_SIGNAL,
            ),
            long=_RUN_LONG,
            group=SIDECARS,
        ),
        Command(
            "serve <module>:<object>",
            "Runs the tasks, subscriptions, cron jobs and leaders of a Python Service",
            "recipes.ctl.sidecar.serve:run",
            flags=(
                Flag("pools", [], "run only the handlers of these pools (default: all)", kind="stringSlice"),
                Flag("concurrency", 0, "maximum number of calls at a time (default: the service's limit)"),
                Flag(
                    "task-concurrency", 0, "calls at a time of each task without concurrency= (default: the service's)"
                ),
                Flag("register", False, "apply svc.register, for a service that starts its own server"),
                Flag("probes", "", "serve /livez, /readyz and /metrics at this PORT or HOST:PORT"),
            ),
            long=_SERVE_LONG,
            group=APPLICATION,
        ),
        Command(
            "plan <module>:<service>",
            "Shows what deploying a Python Service would change, and what needs a decision",
            "recipes.ctl.admin.plan.command:run",
            flags=(
                Flag("renamed-from", "", "the service's previous name, to find the work that waits under it"),
                Flag("strict", False, "exit with 7 also if there is a warning"),
            ),
            long=_PLAN_LONG,
            group=APPLICATION,
        ),
        Command(
            "register <service>",
            "Keeps an external instance registered until interrupted",
            "recipes.ctl.sidecar.register:register",
            flags=(*_INSTANCE, Flag("port", 0, "the instance's port"), Flag("drain", 0, _DRAIN, kind=DURATION)),
            group=SIDECARS,
        ),
        Command(
            "env <key> [-- <program> [argument...]]",
            "Runs a program with environment variables from the store",
            "recipes.ctl.sidecar.env:run",
            flags=(
                _NAMESPACE,
                Flag("upcase", False, "convert variable names to upper case"),
                Flag("name-prefix", "", "prefix for all variable names"),
                Flag("format", "", "json, yaml or toml (default: inferred from the key's extension)"),
                Flag("label", [], "instance labels for canary rollouts (name=value,...)", kind=SLICE),
                Flag("once", False, "never restart the program"),
                Flag("wait", _SECOND, "restart after this long without further changes", kind=DURATION),
                Flag("check", "", "health check after a restart: a URL, tcp://HOST:PORT, or a shell command"),
                _CHECK_TIMEOUT,
                Flag("start-timeout", 60 * _SECOND, "timeout for a restarted program to become ready", kind=DURATION),
                Flag("settle", 5 * _SECOND, "how long it must stay up before the next machine restarts", kind=DURATION),
                KILL_AFTER,
                STOP_SIGNAL,
            ),
            long=_ENV_LONG,
            group=SIDECARS,
        ),
        Command(
            "template [TEMPLATE:FILE ...]",
            "Renders files from services and keys, and keeps them up to date",
            "recipes.ctl.sidecar.template:run",
            flags=(
                _NAMESPACE,
                Flag("check", "", "shell command that validates the new file; runs before the rename if it has {file}"),
                Flag("reload", "", "shell command that reloads the program after the file changes"),
                Flag("reload-timeout", 30 * _SECOND, "timeout for each check or reload command", kind=DURATION),
                Flag("mode", "", "file permissions, such as 640 (default: keep the existing ones)"),
                Flag("config", "", "TOML file with a [[template]] for each file"),
                Flag("allow-empty", False, "let a list become empty, instead of keeping its last leased entries"),
                Flag("wait", 2 * _SECOND, "write after this long without further changes", kind=DURATION),
                Flag("max-wait", 10 * _SECOND, "maximum delay between a change and the write", kind=DURATION),
                Flag("once", False, "write the files once and exit; exit code 1 if any failed"),
                Flag("dry-run", False, "print a diff and exit without writing"),
            ),
            long=_TEMPLATE_LONG,
            group=SIDECARS,
        ),
        Command(
            "dns",
            "Serves DNS records for services",
            "recipes.ctl.sidecar.dns:run",
            flags=(
                _NAMESPACE,
                Flag("listen", ["127.0.0.1:8600"], "UDP and TCP addresses; port 0 picks a free port", kind=SLICE),
                Flag("domain", "kv", "domain to serve"),
                Flag("ttl", 5 * _SECOND, "how long resolvers may cache a response", kind=DURATION),
            ),
            long=_DNS_LONG,
            group=SIDECARS,
        ),
    )
