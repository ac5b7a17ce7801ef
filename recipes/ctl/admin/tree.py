"""The commands that etcdctl does not have: what the recipes keep in the store, readable."""

from __future__ import annotations

from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import Flag
from recipes.ctl.sidecar.cron_tree import cron_run, once_run
from recipes.ctl.sidecar.worker_tree import queue_commands, topic_commands

RECIPES = "Recipes: what applications keep in the store"

_NAMESPACE = Flag("namespace", "", "what the application's client puts in front of every key (or KVCTL_NAMESPACE)")
_WHY = Flag("why", "", "the reason, for the history")
_WHO = Flag("who", "", "who does it (user and host when not given)")
_UNCHECKED = Flag("unchecked", False, "store it although it does not fit the schema that a program stored")
_WAIT = Flag("wait", 1_000_000_000, "how long instances may take to refuse the new version", kind="duration")

_CONFIG_LONG = """Every change is kept with who made it, when and why. A version is the revision at
which a document was written; 'config history' lists them.

$ kvctl config publish config/app settings.json --why "more load"
$ kvctl config diff config/app 128
$ kvctl config rollback config/app 128 --why "it was the network"

A program that uses the configuration stores its schema beside it, and says which
versions it refused. So a document that does not fit is refused before it is stored.

A staged release gives a document to some instances first:

$ kvctl config stage config/app new.json --percent 10
$ kvctl config promote config/app"""

_LOCKS_LONG = """Shows who holds and who waits, for locks and everything that is made like them:
'etcdctl lock' and Go's concurrency package too. Tokens grow with every holder."""

_CRON_LONG = """The runs of a job are listed from the newest on, each with the process that took it. How a
run went is known of jobs with retry=True: it is running, it ended after so many seconds,
it waits for another process because its own died, or it was given up. Jobs of 'cron run'
also have their exit code and last line; -w json has more of the output. A time that no
process started is listed as missed; the list of jobs counts those among the last 20 times."""


_CONSOLE_LONG = """Shows the cluster and what applications keep in it, live, and changes it where that is allowed.
Only this machine can open the page unless --listen says otherwise; beyond it, and where the
cluster has no users, the console only shows, unless --allow-writes is given.

$ kvctl console
$ kvctl console --endpoints 10.0.0.5:2379 --listen 0.0.0.0:8379 --cert-file web.crt --key-file web.key

--cert, --key and --cacert are for the way to the cluster, --cert-file and --key-file for browsers."""


_METRICS_LONG = """Queues, consumer groups, services, locks, timetables and configurations of all namespaces, or
of one. The keys are listed once and then watched, so a scrape asks the cluster nothing.
The ages of locks, and on etcd all ages, count from the start of this command at most.

$ kvctl metrics --listen 127.0.0.1:9379"""


_GRANT_LONG = """Grants what a program needs for a recipe, wherever that keeps its keys. A name that ends in /
stands for all names below it. 'kvctl role get' shows what was granted.

$ kvctl role grant-recipe app lock jobs/
$ kvctl role grant-recipe app queue mail

Recipes: barrier, cache, config, config-editor, counter, cron, discovery, doublebarrier,
election, group, latch, lock, once, partitioner, queue, ratelimiter, rwlock, semaphore,
service, topic, work."""


def grant_recipe() -> Command:
    """Declare the command that stands among those for roles."""
    return Command(
        "grant-recipe <role name> <recipe> <name>",
        "Grants a role what a recipe needs",
        "recipes.ctl.etcdctl.grants:grant_recipe",
        flags=(_NAMESPACE,),
        long=_GRANT_LONG,
    )


_UNDELETE_LONG = """Shows what would come back, and asks. Without flags that is the last deletion below the
prefix. Keys that were written since stay as they are, and nothing is deleted.

$ kvctl undelete shop/
$ kvctl undelete shop/ --before 14:05 --overwrite
$ kvctl undelete shop/ --from backup.db"""


def undelete_command(group: str) -> Command:
    """Declare the command that stands among those for keys."""
    return Command(
        "undelete <prefix>",
        "Brings back deleted or overwritten keys",
        "recipes.ctl.recovery.undelete:run",
        flags=(
            Flag("last-change", False, "undo the last revision that deleted or overwrote keys"),
            Flag("change", 0, "undo what this revision deleted or overwrote"),
            Flag("rev", 0, "take the keys as they were at this revision"),
            Flag("before", "", "take the keys as they were at this time (14:05), or so long ago (10m); not on etcd"),
            Flag("from", "", "take the keys from this backup of kvserver or etcd"),
            Flag("overwrite", False, "also set back keys that were written since"),
            Flag("yes", False, "do not ask", short="y"),
            Flag("dry-run", False, "show every key, and write nothing"),
            Flag("list", False, "only list the last revisions that deleted or overwrote keys"),
            Flag("limit", 20, "how many revisions --list shows"),
        ),
        long=_UNDELETE_LONG,
        group=group,
    )


def _delete(arguments: str, short: str, run: str, *flags: Flag) -> Command:
    """Declare the ``delete`` subcommand of a recipe."""
    force = Flag("force", False, "delete it even if consumers are running")
    return Command(f"delete {arguments}", short, run, flags=(force, *flags), bare_is_name=True)


def recipe_commands() -> tuple[Command, ...]:
    """Declare them."""
    return (
        Command(
            "console",
            "Shows the cluster in a browser",
            "recipes.ctl.admin.console:run",
            flags=(
                Flag("listen", "127.0.0.1:8379", "address and port of the console; port 0 for any free one"),
                Flag("open", True, "open the browser, if there is one"),
                Flag("attached", False, "end when standard input ends, so with the program that started it"),
                Flag("read-only", False, "refuse every change"),
                Flag("allow-writes", False, "let people change things who did not sign in, from other machines too"),
                Flag("allow-host", [], "further names by which browsers find the console", kind="stringSlice"),
                Flag("cert-file", "", "certificate that browsers see (PEM): the console is served over TLS then"),
                Flag("key-file", "", "key of that certificate"),
                Flag("sign-in", False, "ask for a user even if --cert is that of one (kvserver, and etcd from 3.7 on)"),
            ),
            long=_CONSOLE_LONG,
            group=RECIPES,
        ),
        Command(
            "metrics",
            "Serves metrics of the recipes to Prometheus",
            "recipes.ctl.admin.metrics:run",
            flags=(_NAMESPACE, Flag("listen", "", "address and port; without it the metrics are printed once")),
            long=_METRICS_LONG,
            group=RECIPES,
        ),
        Command(
            "services [service]",
            "Lists services, or the instances of one",
            "recipes.ctl.admin.services:run",
            flags=(_NAMESPACE, Flag("format", "native", "how records are written: native, grpc-naming or skydns")),
            group=RECIPES,
        ),
        Command(
            "locks [prefix]",
            "Lists who holds and who waits for locks",
            "recipes.ctl.admin.locks:locks",
            shared=(_NAMESPACE,),
            children=(
                Command(
                    "release <lock>",
                    "Says who holds a lock and frees it; the next holder may begin before this one has stopped",
                    "recipes.ctl.admin.locks:release",
                    flags=(Flag("token", 0, "only if the holder has this token"),),
                ),
            ),
            long=_LOCKS_LONG,
            group=RECIPES,
        ),
        Command(
            "elections [prefix]",
            "Lists leaders and candidates with what they proclaim",
            "recipes.ctl.admin.locks:elections",
            flags=(_NAMESPACE,),
            long=_LOCKS_LONG,
            group=RECIPES,
        ),
        Command(
            "topics [topic]",
            "Lists topics, or how far the consumer groups of one are",
            "recipes.ctl.admin.topics:run",
            shared=(_NAMESPACE,),
            children=(
                *topic_commands(),
                Command(
                    "dead <topic> <group>",
                    "Lists the messages that a consumer group put aside",
                    "recipes.ctl.admin.topics:dead",
                ),
                Command(
                    "retry <topic> <group> [id...]",
                    "Has a consumer group handle what it put aside once more: messages with these ids, or all",
                    "recipes.ctl.admin.topics:retry",
                ),
                _delete(
                    "<topic>",
                    "Deletes a topic with its messages, consumer groups and dead letters",
                    "recipes.ctl.admin.topics:delete",
                    Flag("group", "", "delete only this consumer group, with its progress and dead letters"),
                ),
            ),
            group=RECIPES,
        ),
        Command(
            "queue [queue]",
            "Lists work queues, or the dead letters of one",
            "recipes.ctl.admin.queue:run",
            shared=(_NAMESPACE,),
            children=(
                *queue_commands(),
                Command(
                    "dead <queue>",
                    "Lists the dead letters of a work queue",
                    "recipes.ctl.admin.queue:run",
                    bare_is_name=True,
                ),
                Command(
                    "retry <queue> [id...]",
                    "Puts dead letters back into a work queue: those with these ids, or all",
                    "recipes.ctl.admin.queue:retry",
                ),
                _delete(
                    "<queue>", "Deletes a work queue with all items and dead letters", "recipes.ctl.admin.queue:delete"
                ),
            ),
            group=RECIPES,
        ),
        Command(
            "work [pool]",
            "Lists pools of workers, or the workers of one and how far their jobs are",
            "recipes.ctl.admin.work:run",
            shared=(_NAMESPACE,),
            children=(_delete("<pool>", "Deletes a pool with all jobs and results", "recipes.ctl.admin.work:delete"),),
            group=RECIPES,
        ),
        Command(
            "once [name]",
            "Lists what is to happen once: what was begun, failed or is done",
            "recipes.ctl.admin.once:run",
            shared=(_NAMESPACE,),
            children=(once_run(),),
            group=RECIPES,
        ),
        Command(
            "cron [job]",
            "Lists jobs with a timetable, or the last runs of one",
            "recipes.ctl.admin.cron:run",
            shared=(_NAMESPACE,),
            children=(
                cron_run(),
                _delete("<job>", "Deletes a job with its history and pending retries", "recipes.ctl.admin.cron:delete"),
            ),
            long=_CRON_LONG,
            group=RECIPES,
        ),
        _config(),
    )


def _config() -> Command:
    audience = (
        Flag("percent", "100", "to this share of the instances"),
        Flag("label", [], "to instances with these labels, name=value,...", kind="stringSlice"),
    )
    return Command(
        "config <subcommand>",
        "Configuration related commands",
        shared=(
            _NAMESPACE,
            Flag("tree", False, "the configuration is a key per field; documents are JSON"),
            Flag("format", "", "json, yaml or toml (by the key's ending when not given)"),
        ),
        long=_CONFIG_LONG,
        group=RECIPES,
        children=(
            Command(
                "history <key>",
                "Lists the versions of a configuration, newest first",
                "recipes.ctl.admin.config:history",
                flags=(Flag("limit", 20, "how many"),),
            ),
            Command("diff <key> <version> [version]", "Shows how two versions differ", "recipes.ctl.admin.config:diff"),
            Command(
                "publish <key> [file] (the document can also be given from stdin)",
                "Stores a new version",
                "recipes.ctl.admin.config:publish",
                flags=(
                    _WHY,
                    _WHO,
                    Flag("expect", -1, "refuse if another version than this is in force"),
                    _UNCHECKED,
                    _WAIT,
                ),
            ),
            Command(
                "rollback <key> <version>",
                "Stores an old version as a new one",
                "recipes.ctl.admin.config:rollback",
                flags=(_WHY, _WHO, _WAIT),
            ),
            Command(
                "stage <key> [file] (the document can also be given from stdin)",
                "Gives a document to some instances only",
                "recipes.ctl.admin.config:stage",
                flags=(_WHY, _WHO, _UNCHECKED, _WAIT, *audience),
            ),
            Command(
                "promote <key>",
                "Gives the staged document to all",
                "recipes.ctl.admin.config:promote",
                flags=(_WHY, _WHO, _WAIT),
            ),
            Command(
                "abort <key>", "Withdraws the staged document", "recipes.ctl.admin.config:abort", flags=(_WHY, _WHO)
            ),
        ),
    )
