"""Declares the commands that inspect and manage recipe state. etcdctl has no equivalents."""

from __future__ import annotations

from recipes.ctl.core.commands import APPLICATION, Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, SLICE, STOP_SIGNAL, Flag

RECIPES = "Recipe commands"

_NAMESPACE = Flag("namespace", "", "key prefix of the application's client (or KVCTL_NAMESPACE)")
_WHY = Flag("why", "", "reason to record in the history")
_WHO = Flag("who", "", "author to record in the history (default: user and host)")
_UNCHECKED = Flag("unchecked", False, "store the document even if it fails schema validation")
_WAIT = Flag("wait", 1_000_000_000, "how long to wait for instances to reject the new version", kind="duration")

_CONFIG_LONG = """Every change is recorded with its author, time and reason. A version is the revision at
which a document was written; 'config history' lists the versions.

$ kvctl config set config/app db.pool_size=8 --why "more load"
$ kvctl config get config/app db.pool_size
$ kvctl config status config/app
$ kvctl config publish config/app settings.json
$ kvctl config diff config/app 128
$ kvctl config rollback config/app 128 --why "it was the network"

Applications store their schema next to the configuration and report the versions they
reject. A document that fails schema validation is not stored. Fields that the schema or any
version marks as secret are redacted; 'kvctl get' prints the stored value, secrets included.

A canary rollout delivers a document to some instances first:

$ kvctl config stage config/app new.json --percent 10
$ kvctl config promote config/app"""

_CONFIG_STATUS_LONG = """Lists the processes of services that read the configuration. A HotConfig outside a Service is
listed only while it rejects a version, and so is a process whose role may not write its record;
see 'role grant-recipe'. A killed process disappears when its lease expires. If it had neither
handlers nor a registration, it stays listed, and turns pending at the next change; see 'config forget'.
The state of a process is its worst one over its own document and its bases.

$ kvctl config status config/app --wait 30s"""

_CONFIG_DIFF_LONG = """With versions, prints a unified diff; the second version defaults to the active one. With a
file, or - for standard input, prints the fields that publishing it would change, and exits with 6
if there are any. Order, formatting and comments are ignored. Write a file named 128 as ./128.

$ kvctl config diff config/app 128
$ kvctl config diff config/app settings.json"""

_DRAIN_LONG = """Marks an instance as draining, so that clients stop choosing it, until 'services undrain'.
The instance's ID is in 'kvctl services SERVICE'. Its tasks and other handlers keep running.

$ kvctl services drain shop 10.0.0.5:8000

For an instance of a Service, this outlasts restarts at the same address. For other
registrations it ends with their process. The command says which."""

_WORKERS_LONG = """Lists each live process that runs handlers of a Service. With a service's name, it also names the
handlers; -w json has all details. VERSION is that of Service(version=), and LIBRARY that of this
library. POOLS has the pool= values of the handlers that the process runs. A killed process stays
listed until its lease expires."""

_WORK_LONG = """This command is only for programs that use the Work class. For the processes of a Service and
their pool= settings, use 'workers'; for its tasks, use 'queue'.

In JSON and in a pipe, the NAME column is named "pool"."""

_TOPICS_LONG = """Without a name, lists each topic. FIRST_OFFSET and LAST_OFFSET are those of its oldest and its
newest message. In JSON and in a pipe, these columns are named "oldest" and "newest".

With a name, lists the shards of the topic's consumer groups. OLDEST is how long the oldest
unhandled message has waited."""

_LOCKS_LONG = """Shows holders and waiters of locks and of anything with the same key layout, including
'etcdctl lock' and Go's concurrency package. Fencing tokens increase with each holder.
A lock and an election have the same keys, so 'locks' and 'elections' each list both. The
elections of services are under leaders/."""

_QUEUE_LONG = """Lists work queues, or a queue's dead letters. IDLE counts idle consumers, RETRYING the jobs
that wait for their next attempt, and OLDEST is the wait of the oldest queued job. STATE says why
a queue is not moving: paused, no worker, failing, or all slots busy.

The table counts each item once. In a pipe, QUEUED, RUNNING and IDLE are headed READY, CLAIMED
and WAITING. In JSON, "due" is QUEUED and "not_due" is DELAYED plus RETRYING; "ready" and
"delayed" count items by how they were enqueued, and include the running ones."""

_GROUP_PAUSE_LONG = """Running handlers finish, and publishers can still add messages. The pause is stored in the
cluster, so it outlasts restarts. Retention does not wait for a paused group."""

_SKIP_LONG = """The group keeps running, and keeps all its other progress. A handler that is working on the
message is stopped as at a timeout. If the group is not running, it skips the message at its next
start. 'topics retry' delivers the message again.

Without a message, the command lists the long-running and the failing ones. If none has been
running for long, it also lists the oldest waiting ones."""

_SEEK_LONG = """Every message from the position on is delivered, even if the group has handled it, and every
earlier one is skipped. To skip one stuck message without repeating others, use 'topics skip'.

A time is read from the messages, so it is by the publishers' clocks. A date stands for its
start in the local time zone. An age, such as 2h or 1d, counts back from now.

$ kvctl topics seek orders billing 2h --dry-run
$ kvctl topics seek orders billing '2026-03-01 14:05'"""

_PAUSE_LONG = """Running jobs finish, prefetched ones are released, and producers can still add items. The pause
is stored in the cluster, so it outlasts restarts."""

_CRON_LONG = """Lists each job with its schedule, zone, next time and last outcome. Times are in UTC. A stored
schedule of a task is named TASK/NAME. The state is 'no worker' if no process runs it, and
'removed' if its service has workers and none of them declares it.

With a name, lists the job's runs, newest first, with the process that claimed each and its
state: running, ended, failed, skipped, retrying ("waiting" in a pipe and in JSON), given up, or
missed if no process started it. The traceback of the latest failure follows; -w json has all of
them. Jobs started by 'cron run' show the exit code and last line of output instead."""

_TRIGGER_LONG = """One worker runs the job, under its overlap policy, and the run is marked as manual. The schedule
is unchanged. The command returns once the run has started. It fails, and nothing runs, if the
job has no worker, if none starts it within --command-timeout, or if the run is skipped.
For a stored schedule, it enqueues one call.

$ kvctl cron trigger shop.nightly_report
$ kvctl cron trigger shop.sync_user/user-7"""


_CONSOLE_LONG = """Serves a live web UI for inspecting and, where permitted, editing the cluster and its recipes.
Only visitors who open the printed address, which contains a token, act with kvctl's credentials.
Others sign in as users of the cluster. By default it listens on localhost only. If --listen exposes
it to other machines, visitors who have not signed in can only read, unless --allow-writes is set.

$ kvctl console
$ kvctl console --endpoints 10.0.0.5:2379 --listen 0.0.0.0:8379 --cert-file web.crt --key-file web.key

--cert, --key and --cacert secure the cluster connection; --cert-file and --key-file enable HTTPS."""


_METRICS_LONG = """Exports metrics for queues, consumer groups, services, locks, cron jobs and configurations, in
one namespace or all. Keys are listed once and then watched, so a scrape sends no requests.
Lock ages, and on etcd all ages, are capped at the uptime of this command.

$ kvctl metrics --listen 127.0.0.1:9379"""


_GRANT_LONG = """Grants access to all key ranges that a recipe uses. A name that ends in / matches all names
under that prefix; for config, that gives only read access. 'kvctl role get' shows the result.

$ kvctl role grant-recipe app lock jobs/
$ kvctl role grant-recipe app queue mail

Recipes: barrier, cache, celery-beat, config, config-editor, counter, cron, discovery,
doublebarrier, election, group, latch, lock, once, partitioner, queue, ratelimiter, rwlock,
semaphore, service, topic, work."""


_JOBS_LONG = """Lists running jobs first, then queued and delayed ones, then dead letters. With an ID, shows that
job's state, value, attempts, worker, next retry and the traceback of its last attempt. A finished
job leaves no record. In JSON each job has a cursor for --after. etcd does not record when a
running job started. Without a queue, --id finds a job and --state running lists all running ones.

$ kvctl queue jobs shop.send_receipt --state running
$ kvctl queue jobs shop.send_receipt order-7"""

_CANCEL_LONG = """Removes a waiting or running job, so that it is neither acknowledged nor retried. A Service
cancels the handler of a running task, or sets job.lost; other workers let it finish.
Exits with 1 if the job is finished, unknown or a dead letter."""


_SECOND = 1_000_000_000
_TTL = Flag("ttl", 30, "seconds until other machines detect that this one has died")

_CRON_RUN_LONG = """Runs a crontab until interrupted. Start it with the same file on several machines: each run
executes on one of them. Times are in UTC unless the file sets CRON_TZ. SIGHUP reloads it.

  CRON_TZ=Europe/Berlin
  # job: backup
  0 3 * * * ./backup"""

_ONCE_LONG = """Runs a program unless it has already succeeded under this name on any machine. Waits while it
is running elsewhere. The exit code is 0 only if the work is done.

$ kvctl once run migrate-42 -- ./migrate.sh"""


_ID = Flag("id", "", "deduplication ID: nothing is added while an entry with this ID is stored")
_HEADER = Flag("header", [], "headers for the consumer (name=value,...)", kind=SLICE)

_RULES = """Exit code 0 acknowledges the item, and 65 dead-letters it immediately. 126 or 127 stops the
worker without counting the attempt. Any other code schedules a retry."""

_QUEUE_WORK_LONG = f"""Runs a program for each item, with the item on standard input and with KVCTL_QUEUE,
KVCTL_ITEM_ID, KVCTL_TRY and KVCTL_FENCING_TOKEN in its environment.

$ kvctl queue work mail --jobs 4 -- ./send

{_RULES}"""

_CONSUME_LONG = f"""Runs a program for each message, with the message on standard input and with KVCTL_TOPIC,
KVCTL_OFFSET, KVCTL_ITEM_ID, KVCTL_TRY and KVCTL_FENCING_TOKEN in its environment.

$ kvctl topics consume orders --group billing -- ./bill

{_RULES}"""


def grant_recipe() -> Command:
    """Declare ``role grant-recipe``."""
    return Command(
        "grant-recipe <role name> <recipe> <name>",
        "Grants a role the permissions that a recipe needs",
        "recipes.ctl.etcdctl.role:grant_recipe",
        flags=(_NAMESPACE,),
        long=_GRANT_LONG,
    )


_GRANT_SERVICE_LONG = """Imports a Python Service and grants what its declarations need, in its namespace: its tasks,
subscriptions, cron jobs, leaders, locks, settings, registration and the services that it
calls. The flags add what only its code shows. The role is created if needed, and nothing is
revoked, so run the command again whenever a release declares more.

$ kvctl role grant-service orders shop.orders:svc --publish order-events --write orders/"""


def grant_service() -> Command:
    """Declare ``role grant-service``."""
    return Command(
        "grant-service <role name> <module>:<service>",
        "Grants a role the permissions that a Python Service needs",
        "recipes.ctl.admin.grant_service:run",
        flags=(
            Flag("publish", [], "topics that it publishes to", kind="stringSlice"),
            Flag("enqueue", [], "tasks or queues of other services that it enqueues to", kind="stringSlice"),
            Flag("call", [], "services that it calls without declaring them", kind="stringSlice"),
            Flag("limit", [], "rate limits that it creates inside functions, with svc.limit", kind="stringSlice"),
            Flag("read", [], "key prefixes that it reads", kind="stringSlice"),
            Flag("write", [], "key prefixes that it reads and writes", kind="stringSlice"),
            Flag("dry-run", False, "only print the permissions; needs no cluster"),
        ),
        long=_GRANT_SERVICE_LONG,
    )


_UNDELETE_LONG = """Previews the keys to restore and asks for confirmation. By default, undoes the last deletion
under the prefix. Keys written since then are left unchanged, and nothing is deleted.

$ kvctl undelete shop/
$ kvctl undelete shop/ --before 14:05 --overwrite
$ kvctl undelete shop/ --from backup.db"""


def undelete_command(group: str) -> Command:
    """Declare ``undelete``, which help lists with the key-value commands."""
    return Command(
        "undelete <prefix>",
        "Restores deleted or overwritten keys",
        "recipes.ctl.recovery.undelete:run",
        flags=(
            Flag("last-change", False, "undo the last revision that deleted or overwrote keys"),
            Flag("change", 0, "undo the deletions and overwrites of this revision"),
            Flag("rev", 0, "restore the keys as of this revision"),
            Flag("before", "", "restore the keys as of this time (14:05) or this long ago (10m); not on etcd"),
            Flag("from", "", "restore the keys from this kvserver or etcd backup"),
            Flag("overwrite", False, "also revert keys that have been written since"),
            Flag("yes", False, "do not ask for confirmation", short="y"),
            Flag("dry-run", False, "show every affected key without writing"),
            Flag("list", False, "only list the last revisions that deleted or overwrote keys"),
            Flag("limit", 20, "maximum number of revisions for --list"),
        ),
        long=_UNDELETE_LONG,
        group=group,
    )


def _delete(arguments: str, short: str, run: str, *flags: Flag) -> Command:
    """Declare the ``delete`` subcommand of a recipe."""
    force = Flag("force", False, "delete it even if consumers are running")
    return Command(f"delete {arguments}", short, run, flags=(force, *flags))


def recipe_commands() -> tuple[Command, ...]:
    """Declare the recipe commands."""
    return (
        Command(
            "console",
            "Serves the web console",
            "recipes.ctl.admin.console:run",
            flags=(
                Flag("listen", "127.0.0.1:8379", "address to listen on; port 0 picks a free port"),
                Flag("open", True, "open the console in a browser, if available"),
                Flag("attached", False, "exit when standard input closes, such as when the parent process exits"),
                Flag("read-only", False, "reject all changes"),
                Flag("public", False, "let every visitor use the console's credentials, without its token"),
                Flag("allow-writes", False, "allow changes without signing in, even from other machines"),
                Flag("allow-host", [], "additional host names under which the console is served", kind="stringSlice"),
                Flag("cert-file", "", "TLS certificate (PEM) for serving the console over HTTPS"),
                Flag("key-file", "", "private key for --cert-file"),
                Flag("sign-in", False, "require sign-in even if --cert identifies a user (kvserver, etcd 3.7+)"),
            ),
            long=_CONSOLE_LONG,
            group=APPLICATION,
        ),
        Command(
            "metrics",
            "Exports recipe metrics for Prometheus",
            "recipes.ctl.admin.metrics:run",
            flags=(_NAMESPACE, Flag("listen", "", "address to listen on (default: print the metrics once)")),
            long=_METRICS_LONG,
            group=RECIPES,
        ),
        Command(
            "services [service]",
            "Lists services and their instances, and drains an instance",
            "recipes.ctl.admin.services:run",
            shared=(_NAMESPACE, Flag("format", "native", "record format: native, grpc-naming or skydns")),
            children=(
                Command(
                    "drain <service> <instance>",
                    "Takes an instance out of rotation: it finishes its requests and gets no new ones",
                    "recipes.ctl.admin.services:drain",
                    long=_DRAIN_LONG,
                ),
                Command(
                    "undrain <service> <instance>",
                    "Puts an instance back into rotation, even while it is stopped",
                    "recipes.ctl.admin.services:undrain",
                ),
            ),
            group=RECIPES,
        ),
        Command(
            "workers [service]",
            "Lists the processes that run the handlers of services",
            "recipes.ctl.admin.workers:run",
            flags=(_NAMESPACE,),
            long=_WORKERS_LONG,
            group=APPLICATION,
        ),
        Command(
            "problems [service]",
            "Lists what does not work in the applications and the cluster, with the cause and the remedy",
            "recipes.ctl.admin.problems:run",
            flags=(_NAMESPACE,),
            group=APPLICATION,
        ),
        Command(
            "locks [prefix]",
            "Lists lock holders and waiters, and releases a stuck lock",
            "recipes.ctl.admin.locks:locks",
            shared=(_NAMESPACE,),
            children=(
                Command(
                    "release <lock>",
                    "Force-releases a lock and prints its holder, which may still be running when the next one starts",
                    "recipes.ctl.admin.locks:release",
                    flags=(Flag("token", 0, "release only the holder with this fencing token (default: the oldest)"),),
                    bare_is_name=False,
                ),
            ),
            long=_LOCKS_LONG,
            group=RECIPES,
        ),
        Command(
            "elections [prefix]",
            "Lists leaders and candidates with their proclaimed values",
            "recipes.ctl.admin.locks:elections",
            flags=(_NAMESPACE,),
            long=_LOCKS_LONG,
            group=RECIPES,
        ),
        Command(
            "topics [topic]",
            "Lists topics and consumer groups; publishes, consumes, retries and replays messages",
            "recipes.ctl.admin.topics:run",
            flags=(Flag("tracebacks", False, "also print the latest failure in each shard that awaits a retry"),),
            shared=(_NAMESPACE,),
            children=(
                *_topic_commands(),
                Command(
                    "dead <topic> <group>",
                    "Lists the dead letters of a consumer group",
                    "recipes.ctl.admin.topics:dead",
                    flags=(
                        Flag("tracebacks", False, "also print the traceback of each dead letter"),
                        Flag("limit", 100, "maximum number of dead letters, or 0 for all"),
                    ),
                    bare_is_name=False,
                ),
                Command(
                    "retry <topic> <group> [id...]",
                    "Redelivers dead letters to a consumer group (all, unless IDs are given)",
                    "recipes.ctl.admin.topics:retry",
                    flags=(
                        Flag("waiting", False, "instead, retry stuck keys now (all, unless keys or IDs are given)"),
                    ),
                    bare_is_name=False,
                ),
                Command(
                    "pause <topic> <group>",
                    "Stops a consumer group from starting further messages, until it is resumed",
                    "recipes.ctl.admin.topics:pause",
                    long=_GROUP_PAUSE_LONG,
                ),
                Command(
                    "resume <topic> <group>",
                    "Lets a paused consumer group continue",
                    "recipes.ctl.admin.topics:resume",
                ),
                Command(
                    "skip <topic> <group> <id|offset>",
                    "Dead-letters one stuck message, so that the later messages of its key can proceed",
                    "recipes.ctl.admin.topics:skip",
                    long=_SKIP_LONG,
                ),
                Command(
                    "seek <topic> <group> <oldest|newest|offset|time>",
                    "Replays or skips messages: a stopped consumer group continues at this position",
                    "recipes.ctl.admin.topics:seek",
                    flags=(Flag("dry-run", False, "only print how many messages it would replay and skip"),),
                    long=_SEEK_LONG,
                ),
                _delete(
                    "<topic>",
                    "Deletes a topic with its messages, consumer groups and dead letters",
                    "recipes.ctl.admin.topics:delete",
                    Flag("group", "", "delete only this consumer group, with its progress and dead letters"),
                ),
            ),
            long=_TOPICS_LONG,
            group=RECIPES,
        ),
        Command(
            "queue [queue]",
            "Lists and pauses work queues; adds, runs, retries and cancels their jobs",
            "recipes.ctl.admin.queue:run",
            shared=(_NAMESPACE,),
            children=(
                *_queue_commands(),
                Command(
                    "dead <queue>",
                    "Lists the dead letters of a work queue",
                    "recipes.ctl.admin.queue:run",
                ),
                Command(
                    "retry <queue> [id...]",
                    "Requeues dead letters (all, unless IDs are given)",
                    "recipes.ctl.admin.queue:retry",
                    flags=(Flag("waiting", False, "instead, run the retries that wait for their backoff now"),),
                    bare_is_name=False,
                ),
                Command(
                    "pause <queue>",
                    "Stops all consumers from starting items, until the queue is resumed",
                    "recipes.ctl.admin.queue_pause:pause",
                    long=_PAUSE_LONG,
                ),
                Command(
                    "resume <queue>",
                    "Lets consumers start the items of a paused queue again",
                    "recipes.ctl.admin.queue_pause:resume",
                ),
                _delete(
                    "<queue>",
                    "Deletes a work queue with all items and dead letters",
                    "recipes.ctl.admin.queue:delete",
                    Flag("dead", False, "delete only its dead letters"),
                ),
            ),
            long=_QUEUE_LONG,
            group=RECIPES,
        ),
        Command(
            "work [name]",
            "Lists the queues of the Work recipe, or the workers of one and their progress",
            "recipes.ctl.admin.work:run",
            shared=(_NAMESPACE,),
            children=(_delete("<name>", "Deletes one with its jobs and results", "recipes.ctl.admin.work:delete"),),
            long=_WORK_LONG,
            group=RECIPES,
        ),
        Command(
            "once [name]",
            "Runs a program once across all machines, and lists run-once tasks",
            "recipes.ctl.admin.once:run",
            shared=(_NAMESPACE,),
            children=(_once_run(),),
            group=RECIPES,
        ),
        Command(
            "cron [job]",
            "Lists cron jobs and their runs, triggers a job now, and runs a crontab",
            "recipes.ctl.admin.cron:run",
            shared=(_NAMESPACE,),
            children=(
                _cron_run(),
                Command(
                    "trigger <job>",
                    "Runs a job once, now",
                    "recipes.ctl.admin.cron:trigger_run",
                    long=_TRIGGER_LONG,
                ),
                _delete(
                    "<job>",
                    "Deletes a job with its history and pending retries, or a stored schedule",
                    "recipes.ctl.admin.cron:delete",
                ),
            ),
            long=_CRON_LONG,
            group=RECIPES,
        ),
        _config(),
    )


def _config() -> Command:
    dry_run = Flag("dry-run", False, "check the change and print the difference, without storing it")
    audience = (
        Flag("percent", "100", "percentage of instances to target"),
        Flag("label", [], "target instances with these labels (name=value,...)", kind="stringSlice"),
    )
    return Command(
        "config <subcommand>",
        "Publishes, inspects and rolls back live configuration",
        shared=(
            _NAMESPACE,
            Flag("tree", False, "the configuration is stored as one key per field (default: as its processes read it)"),
            Flag("format", "", "json, yaml or toml (default: as its processes read it, or by the key's extension)"),
        ),
        long=_CONFIG_LONG,
        group=RECIPES,
        children=(
            Command(
                "list [prefix]",
                "Lists the configurations that have a history or a schema",
                "recipes.ctl.admin.config_list:run",
            ),
            Command(
                "get <key> [field]",
                "Prints the active document, or one field",
                "recipes.ctl.admin.config:get",
                flags=(
                    Flag("show-secrets", False, "print secrets instead of redacting them"),
                    Flag("merged", False, "merge the document over its bases, and show each field's source"),
                ),
            ),
            Command(
                "set <key> <field=value>...",
                "Changes some fields and keeps the others",
                "recipes.ctl.admin.config:set_fields",
                flags=(_WHY, _WHO, _UNCHECKED, _WAIT, dry_run),
            ),
            Command(
                "unset <key> <field>...",
                "Removes some fields, so that their defaults apply",
                "recipes.ctl.admin.config:unset_fields",
                flags=(_WHY, _WHO, _UNCHECKED, _WAIT, dry_run),
            ),
            Command(
                "status <key>",
                "Shows the version that each process uses",
                "recipes.ctl.admin.config:status",
                long=_CONFIG_STATUS_LONG,
                flags=(
                    Flag("wait", 0, "fail unless every listed process has applied it in this time", kind="duration"),
                    Flag("no-canary", False, "with --wait, also fail while a canary process uses other values"),
                ),
            ),
            Command(
                "forget <key> <host> <pid>",
                "Removes a killed process that had no lease from the status",
                "recipes.ctl.admin.config:forget",
            ),
            Command(
                "history <key>",
                "Lists the versions of a configuration, newest first",
                "recipes.ctl.admin.config:history",
                flags=(Flag("limit", 20, "maximum number of versions"),),
            ),
            Command(
                "diff <key> <version|file> [version]",
                "Compares two versions, or the active version with a file",
                "recipes.ctl.admin.config:diff",
                flags=(Flag("no-canary", False, "with a file, also exit with 6 if a canary version differs from it"),),
                long=_CONFIG_DIFF_LONG,
            ),
            Command(
                "publish <key> [file] (default: standard input)",
                "Stores a new version; a changed value ends any canary rollout",
                "recipes.ctl.admin.config:publish",
                flags=(
                    _WHY,
                    _WHO,
                    Flag("expect", -1, "fail unless this is the active version"),
                    Flag("if-changed", False, "store nothing if the active version has the same fields and values"),
                    Flag("no-canary", False, "with --if-changed, exit with 6 if a canary version differs"),
                    _UNCHECKED,
                    _WAIT,
                    dry_run,
                ),
            ),
            Command(
                "rollback <key> <version>",
                "Republishes an earlier version, and ends any canary rollout",
                "recipes.ctl.admin.config:rollback",
                flags=(
                    _WHY,
                    _WHO,
                    Flag("with-secrets", False, "roll the secret fields back too"),
                    Flag("keep-secrets", False, "leave the secret fields as they are"),
                    _WAIT,
                    dry_run,
                ),
            ),
            Command(
                "stage <key> [file] (default: standard input)",
                "Starts a canary rollout to a subset of instances",
                "recipes.ctl.admin.config:stage",
                flags=(_WHY, _WHO, _UNCHECKED, _WAIT, dry_run, *audience),
            ),
            Command(
                "promote <key>",
                "Rolls out the staged document to all instances",
                "recipes.ctl.admin.config:promote",
                flags=(_WHY, _WHO, _WAIT, dry_run),
            ),
            Command("abort <key>", "Aborts the canary rollout", "recipes.ctl.admin.config:abort", flags=(_WHY, _WHO)),
        ),
    )


def _cron_run() -> Command:
    return Command(
        "run <crontab>",
        "Runs the jobs of a crontab, with each run on only one machine",
        "recipes.ctl.sidecar.cron:run",
        flags=(
            Flag(
                "catch-up",
                0,
                "how late a job's most recent missed run may still start (default: half its period, from 1m to 1h)",
                kind=DURATION,
            ),
            Flag("overlap", "skip", "policy if a job is due while it is running on any machine: skip, wait or allow"),
            Flag("retry", False, "retry a run that fails or whose machine dies, up to five attempts"),
            Flag("retry-delay", 5 * _SECOND, "delay before the first retry; quadruples each time", kind=DURATION),
            Flag("timeout", 0, "timeout for each run (default: no limit)", kind=DURATION),
            Flag("drain", 30 * _SECOND, "grace period for running jobs after SIGTERM", kind=DURATION),
            Flag("dry-run", False, "validate the file, print each job's name and next run, and exit"),
            _TTL,
            KILL_AFTER,
            STOP_SIGNAL,
        ),
        long=_CRON_RUN_LONG,
    )


def _once_run() -> Command:
    return Command(
        "run <name> -- <program> [argument...]",
        "Runs a program once across all machines",
        "recipes.ctl.sidecar.once:run",
        flags=(
            Flag("retry", False, "run even if an earlier run failed or its machine died"),
            Flag("keep", 0, "how long the task is remembered as done (default: forever)", kind=DURATION),
            Flag("timeout", 0, "exit with code 75 after waiting this long for another run", kind=DURATION),
            _TTL,
            KILL_AFTER,
            STOP_SIGNAL,
        ),
        long=_ONCE_LONG,
    )


def _worker_flags(retry_delay: int) -> tuple[Flag, ...]:
    return (
        Flag("jobs", 1, "number of programs to run concurrently", short="j"),
        Flag("count", 0, "exit after this many runs, including failed ones (default: no limit)"),
        Flag("max-tries", 5, "failed attempts after which an item is dead-lettered"),
        Flag("retry-delay", retry_delay, "delay before the first retry; quadruples each time", kind=DURATION),
        Flag("timeout", 0, "timeout for each attempt (default: no limit)", kind=DURATION),
        Flag("keep", 0, "how long dead letters are kept (default: forever)", kind=DURATION),
        Flag("ttl", 10, "seconds until other workers take over if kvctl or the machine dies"),
        Flag("drain", 30 * _SECOND, "grace period for running programs after SIGTERM", kind=DURATION),
        KILL_AFTER,
        STOP_SIGNAL,
    )


def _queue_commands() -> tuple[Command, ...]:
    """Declare ``queue push``, ``work``, ``jobs`` and ``cancel``."""
    return (
        Command(
            "push <queue> [item] (default: standard input)",
            "Adds an item to a work queue and prints its ID",
            "recipes.ctl.sidecar.producers:push",
            flags=(
                Flag("priority", 100, "0 to 999; lower values are delivered first"),
                Flag("delay", 0, "delay before the item is delivered", kind=DURATION),
                Flag("max-items", 0, "exit with 75 if the queue has this many unfinished items; 0 for no limit"),
                _HEADER,
                _ID,
            ),
        ),
        Command(
            "work <queue> -- <program> [argument...]",
            "Runs a program for each item of a work queue",
            "recipes.ctl.sidecar.consumers:work",
            flags=_worker_flags(5 * _SECOND),
            long=_QUEUE_WORK_LONG,
        ),
        Command(
            "jobs [queue] [id]",
            "Lists a queue's jobs, or shows one with its traceback",
            "recipes.ctl.admin.queue_jobs:jobs",
            flags=(
                Flag("state", "", "only jobs in this state: running, queued, delayed or dead"),
                Flag("id", "", "show the job with this ID, from whichever queue has it"),
                Flag("limit", 50, "maximum number of jobs"),
                Flag("after", "", "continue after this cursor, from the previous page"),
            ),
            long=_JOBS_LONG,
        ),
        Command(
            "cancel <queue> <id>",
            "Cancels a waiting or running job",
            "recipes.ctl.admin.queue_jobs:cancel",
            long=_CANCEL_LONG,
        ),
    )


def _topic_commands() -> tuple[Command, ...]:
    """Declare ``topics publish`` and ``topics consume``."""
    return (
        Command(
            "publish <topic> [message] (default: standard input)",
            "Publishes a message and prints its offset",
            "recipes.ctl.sidecar.producers:publish",
            flags=(
                Flag("ordering-key", "", "messages with the same key are handled one at a time, in order"),
                Flag("keep-messages", 100_000, "messages to retain; 0 for no limit; the default keeps unhandled ones"),
                Flag("keep-bytes", 0, "maximum total size of the messages to retain; 0 for no limit"),
                Flag("keep", 0, "how long this message is retained (default: forever)", kind=DURATION),
                _HEADER,
                _ID,
            ),
        ),
        Command(
            "consume <topic> --group <group> -- <program> [argument...]",
            "Runs a program for each message, as a member of a consumer group",
            "recipes.ctl.sidecar.consumers:consume",
            flags=(
                Flag("group", "", "the consumer group; its members share the messages"),
                Flag("shards", 8, "number of shards for the group; must be the same for all members"),
                Flag("replay", True, "start a new group at the oldest message instead of the next one"),
                *_worker_flags(_SECOND),
            ),
            long=_CONSUME_LONG,
        ),
    )
