"""The command tree: declares every ``kvctl`` command and its flags.

Names and defaults match etcdctl's. Building the tree does not import any command module.
"""

from __future__ import annotations

from recipes.ctl.admin.declarations import RECIPES, grant_recipe, grant_service, recipe_commands, undelete_command
from recipes.ctl.core.commands import APPLICATION, Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, STOP_SIGNAL, Flag
from recipes.ctl.sidecar.declarations import SIDECARS, sidecar_commands

SECOND = 10**9

_ACQUIRE_FLAGS = (
    Flag("owner", "", "owner name shown to operators (default: user, host and process)"),
    Flag("try", False, "do not wait; exit with code 75 if another client holds it"),
    Flag("timeout", 0, "exit with code 75 after waiting this long (default: no limit)", kind=DURATION),
    Flag("keep-running", False, "keep the command running after losing the lock, as etcdctl does"),
    KILL_AFTER,
    STOP_SIGNAL,
)

GLOBAL_FLAGS = (
    Flag(
        "endpoints", ["127.0.0.1:2379"], "servers to connect to: HOST:PORT, URLs, or embedded:PATH", kind="stringSlice"
    ),
    Flag("debug", False, "ignored; accepted for compatibility with etcdctl"),
    Flag("write-out", "simple", "print results as simple, table, json, fields or protobuf", short="w"),
    Flag("hex", False, "show keys and values in hexadecimal"),
    Flag("dial-timeout", 2 * SECOND, "how long to wait for a connection", kind=DURATION),
    Flag(
        "command-timeout",
        5 * SECOND,
        "how long to wait for a response; watches and locks wait without limit",
        kind=DURATION,
    ),
    Flag("keepalive-time", 2 * SECOND, "ping the server after this much silence", kind=DURATION),
    Flag("keepalive-timeout", 6 * SECOND, "drop the connection if a ping goes unanswered this long", kind=DURATION),
    Flag("max-request-bytes", 0, "largest request to send (0: 2 MiB)"),
    Flag("max-recv-bytes", 0, "largest response to accept (0: 2 GiB)"),
    Flag("insecure-transport", True, "use plaintext unless a TLS flag or an https endpoint is given"),
    Flag("insecure-discovery", True, "ignored; accepted for compatibility with etcdctl"),
    Flag("insecure-skip-tls-verify", False, "trust any server, even an impostor; unsafe outside tests"),
    Flag("cert", "", "PEM certificate to present to the server"),
    Flag("key", "", "PEM private key of --cert"),
    Flag("cacert", "", "PEM file of the CAs to trust"),
    Flag("auth-jwt-token", "", "log in with this JWT instead of --user"),
    Flag("user", "", "log in as NAME or NAME:PASSWORD; asks for a missing password"),
    Flag("password", "", "password of --user, whose whole value is then the name"),
    Flag("discovery-srv", "", "not supported; list the servers in --endpoints", short="d"),
    Flag("discovery-srv-name", "", "ignored; accepted for compatibility with etcdctl"),
)

KEYS = "Key-value commands"
CLUSTER = "Cluster maintenance commands"
CONCURRENCY = "Concurrency commands"
AUTHENTICATION = "Authentication commands"
UTILITY = "Utility commands"

_CLUSTER = Flag("cluster", False, "contact every member, not only --endpoints")

_ROOT_LONG = """Runs and inspects Python services and their coordination store.

Choose a local store, or HOST:PORT of kvserver or etcd. Then run the Service svc of app.py:

$ export KVCTL_ENDPOINTS=embedded:./data
$ kvctl serve app:svc

See what runs, what is failing and how to fix it, or all of it in a browser:

$ kvctl services
$ kvctl problems
$ kvctl console"""

_PUT_LONG = """Writes one key.

The value is the second argument. If omitted, it is read from standard input:

$ kvctl put <key> < file

A value that starts with '-' is parsed as a flag unless '--' precedes it:

$ kvctl put <key> -- <value>"""

_TXN_LONG = """Reads a transaction from standard input and runs it atomically.

The input has three sections, each terminated by an empty line: comparisons, the
operations to run if all comparisons succeed, and the operations to run otherwise.

  value("key") = "text"     also: version, create, mod, lease; =, !=, <, >
  mod("key") > "0"

  put key "a value"
  get key --prefix
  del key"""

_MIRROR_LONG = """Copies keys to another cluster, then replicates their changes until interrupted.
Retries while either cluster is unreachable. On exit, prints the --rev from which
to resume.

Leases are not copied. Other keys in the destination are not modified."""

_RESTORE_LONG = """Creates a member's data directory from a snapshot file.

Run it on each machine with the same file, --initial-cluster and --initial-cluster-token, then start the members with
the same flags. They bootstrap a new cluster, which members of the old cluster cannot join.

On first start the cluster bumps its revision to a value derived from the clock, so clients detect the restore and no
fencing token repeats, even if a backup is restored twice. --bump-revision=N adds exactly N instead; 0 keeps the
revisions and the history."""


def get_command() -> Command:
    """Declare ``get``. Also used to parse ``txn`` operations."""
    return Command(
        "get [options] <key> [range_end]",
        "Reads one key, a prefix or a range",
        "recipes.ctl.etcdctl.get:run",
        flags=(
            Flag("consistency", "l", "l: linearizable, confirmed by a quorum; s: serializable, may be stale"),
            Flag("order", "", "sort direction: ASCEND (the default) or DESCEND"),
            Flag("sort-by", "", "field to sort on: KEY, VALUE, VERSION, CREATE or MODIFY"),
            Flag("limit", 0, "return at most this many keys (0: all)"),
            Flag("prefix", False, "read every key that starts with <key>"),
            Flag("from-key", False, "read <key> and every key that sorts after it"),
            Flag("rev", 0, "read the store as it was at this revision (0: now)"),
            Flag("keys-only", False, "omit the values"),
            Flag("count-only", False, "count the matches instead of reading them; needs -w fields"),
            Flag("print-value-only", False, "omit the keys; needs -w simple"),
            Flag("min-create-rev", 0, "skip keys created before this revision"),
            Flag("max-create-rev", 0, "skip keys created after this revision"),
            Flag("min-mod-rev", 0, "skip keys last written before this revision"),
            Flag("max-mod-rev", 0, "skip keys last written after this revision"),
            Flag("stream", False, "receive the result in chunks, for large ranges"),
        ),
        group=KEYS,
    )


def put_command() -> Command:
    """Declare ``put``. Also used to parse ``txn`` operations."""
    return Command(
        "put [options] <key> [value]",
        "Writes one key",
        "recipes.ctl.etcdctl.put:run",
        long=_PUT_LONG,
        flags=(
            Flag("lease", "0", "delete the key when the lease with this hex ID ends"),
            Flag("prev-kv", False, "also print what was overwritten"),
            Flag("ignore-value", False, "keep the stored value; the key must exist"),
            Flag("ignore-lease", False, "keep the attached lease; the key must exist"),
        ),
        group=KEYS,
    )


def del_command() -> Command:
    """Declare ``del``. Also used to parse ``txn`` operations."""
    return Command(
        "del [options] <key> [range_end]",
        "Deletes one key, a prefix or a range",
        "recipes.ctl.etcdctl.delete:run",
        flags=(
            Flag("prefix", False, "delete every key that starts with <key>"),
            Flag("prev-kv", False, "also print what was deleted"),
            Flag("from-key", False, 'delete <key> and every key that sorts after it; with "" as <key>, all keys'),
            Flag("range", False, "delete every key from <key> up to, but not including, [range_end]"),
        ),
        group=KEYS,
    )


def watch_command() -> Command:
    """Declare ``watch``. Also used to parse input lines in interactive mode."""
    return Command(
        "watch [options] [key] [range_end] [--] [command [argument ...]]",
        "Prints changes to keys as they happen, or runs a command for each",
        "recipes.ctl.etcdctl.watch:run",
        flags=(
            Flag("interactive", False, "read 'watch' and 'progress' requests from standard input", short="i"),
            Flag("prefix", False, "follow every key that starts with the argument"),
            Flag("rev", 0, "replay changes from this revision on (0: only new ones)"),
            Flag("prev-kv", False, "also print what each change replaced"),
            Flag("progress-notify", False, "report the store's revision periodically while nothing changes"),
        ),
        group=KEYS,
    )


def _lease() -> Command:
    return Command(
        "lease <subcommand>",
        "Manages leases, which delete their keys when they expire",
        children=(
            Command(
                "grant <ttl>",
                "Starts a lease of <ttl> seconds and prints its ID",
                "recipes.ctl.etcdctl.lease:grant",
            ),
            Command("revoke <leaseID>", "Ends a lease and deletes its keys", "recipes.ctl.etcdctl.lease:revoke"),
            Command(
                "timetolive <leaseID> [options]",
                "Shows a lease's granted and remaining TTL",
                "recipes.ctl.etcdctl.lease:time_to_live",
                flags=(Flag("keys", False, "also list the lease's keys"),),
            ),
            Command("list", "Prints the ID of each live lease", "recipes.ctl.etcdctl.lease:list_leases"),
            Command(
                "keep-alive [options] <leaseID>",
                "Renews a lease until interrupted",
                "recipes.ctl.etcdctl.lease:keep_alive",
                flags=(Flag("once", False, "renew once, then exit"),),
            ),
        ),
        group=KEYS,
    )


def _endpoint() -> Command:
    return Command(
        "endpoint <subcommand>",
        "Inspects individual servers",
        shared=(_CLUSTER,),
        children=(
            Command(
                "health",
                "Tests whether each endpoint can reach a quorum and has no alarm",
                "recipes.ctl.etcdctl.endpoint:health",
            ),
            Command(
                "status",
                "Shows each endpoint's version, store size and Raft state",
                "recipes.ctl.etcdctl.endpoint:status",
                long="Shows each endpoint's version, store size and Raft state. -w table labels the columns.",
            ),
            Command(
                "hashkv",
                "Hashes each endpoint's keys and history, to compare replicas",
                "recipes.ctl.etcdctl.endpoint:hash_kv",
                flags=(Flag("rev", 0, "ignore changes after this revision (0: include all)"),),
            ),
        ),
        group=CLUSTER,
    )


def _member() -> Command:
    return Command(
        "member <subcommand>",
        "Lists and changes the cluster's members",
        children=(
            Command(
                "add <memberName> [options]",
                "Registers a member and prints the settings to start it with",
                "recipes.ctl.etcdctl.member:add",
                flags=(
                    Flag("peer-urls", "", "where the others will reach it, as URL,URL"),
                    Flag("learner", False, "join without a vote, until 'member promote'"),
                ),
            ),
            Command("remove <memberID>", "Drops a member permanently", "recipes.ctl.etcdctl.member:remove"),
            Command(
                "update <memberID> [options]",
                "Changes a member's peer URLs",
                "recipes.ctl.etcdctl.member:update",
                flags=(Flag("peer-urls", "", "where the others reach it from now on, as URL,URL"),),
            ),
            Command(
                "list",
                "Shows each member's ID, name and addresses",
                "recipes.ctl.etcdctl.member:list_members",
                flags=(
                    Flag("consistency", "l", "l: linearizable, confirmed by a quorum; s: serializable, may be stale"),
                ),
                long="Shows each member's ID, name and addresses. -w table labels the columns.\n"
                "A self-healing cluster adds each member's role and time since last contact, "
                "and reports on standard error what it is waiting for.",
            ),
            Command(
                "promote <memberID>",
                "Turns a learner into a voter",
                "recipes.ctl.etcdctl.member:promote",
                long="Promotes a learner to a voting member once it has caught up.",
            ),
        ),
        group=CLUSTER,
    )


def _cluster() -> Command:
    return Command(
        "cluster <subcommand>",
        "Commands for a self-healing cluster (kvserver only)",
        children=(
            Command(
                "resize <voters>",
                "Sets the number of voting members",
                "recipes.ctl.etcdctl.member:resize",
                long="Spares are promoted two at a time; surplus voters become spares. 'member list' shows progress.",
            ),
        ),
        group=CLUSTER,
    )


def _snapshot() -> Command:
    return Command(
        "snapshot <subcommand>",
        "Saves, inspects and restores backups",
        children=(
            Command(
                "save <filename>",
                "Downloads a backup of the whole store",
                "recipes.ctl.etcdctl.snapshot:save",
                long="Uses the first healthy endpoint or, if none is healthy, the one with the newest data.",
            ),
            Command(
                "get <filename> <key> [range_end]",
                "Reads keys from a snapshot, without a server",
                "recipes.ctl.etcdctl.snapshot_files:get",
                flags=[flag for flag in get_command().flags if flag.name not in ("consistency", "stream")],
            ),
            Command(
                "diff <filename> [prefix]",
                "Shows which keys were deleted, changed or added since a snapshot",
                "recipes.ctl.recovery.snapshot_diff:run",
                flags=(Flag("to", "", "compare with this snapshot instead of the cluster"),),
            ),
            Command(
                "status <filename>",
                "Summarizes a snapshot file",
                "recipes.ctl.etcdctl.snapshot_files:status",
                long="Prints a snapshot's hash, its revision, its key count, its size and its storage version.",
            ),
            Command(
                "restore <filename> --data-dir <directory> [options]",
                "Restores a snapshot of kvserver or etcd to a data directory of kvserver",
                "recipes.ctl.etcdctl.snapshot_files:restore",
                long=_RESTORE_LONG,
                flags=(
                    Flag("data-dir", "", "directory to create (default: NAME.etcd)"),
                    Flag("wal-dir", "", "keep the write-ahead log here, outside --data-dir"),
                    Flag(
                        "initial-cluster",
                        "default=http://localhost:2380",
                        "all members of the restored cluster, as NAME=PEER_URL,...",
                    ),
                    Flag("initial-cluster-token", "etcd-cluster", "text that makes the restored cluster's IDs unique"),
                    Flag(
                        "initial-advertise-peer-urls", "http://localhost:2380", "where the other members reach this one"
                    ),
                    Flag("name", "default", "which member of --initial-cluster this is"),
                    Flag(
                        "skip-hash-check",
                        False,
                        "accept a file without a checksum, such as etcd's own db file, and verify every value instead",
                    ),
                    Flag("initial-memory-map-size", 0, "ignored; accepted for compatibility with etcdutl"),
                    Flag(
                        "bump-revision",
                        1_000_000_000,
                        "add this to the revision; the default applies only to a revision that is ahead of the clock",
                    ),
                    Flag(
                        "mark-compacted",
                        True,
                        "discard the history, so that watchers resynchronize; required if the revision is bumped",
                    ),
                ),
            ),
            Command(
                "hashkv <filename>",
                "Hashes a snapshot's keys and history, like 'endpoint hashkv'",
                "recipes.ctl.etcdctl.snapshot_files:hash_kv",
                flags=(Flag("rev", 0, "ignore changes after this revision (0: include all)"),),
            ),
        ),
        group=CLUSTER,
    )


def _embedded() -> Command:
    return Command(
        "embedded <subcommand>",
        "Manages the server of an embedded:PATH endpoint",
        children=(
            Command(
                "status",
                "Shows the store's absolute path and its server, without starting one",
                "recipes.ctl.admin.embedded:status",
            ),
            Command(
                "stop",
                "Stops the server and waits for its exit; clients that are still running start the next one",
                "recipes.ctl.admin.embedded:stop",
            ),
        ),
        group=APPLICATION,
    )


def _downgrade() -> Command:
    return Command(
        "downgrade <subcommand>",
        "Prepares an etcd cluster to run a lower version",
        children=(
            Command(
                "validate <TARGET_VERSION>",
                "Asks whether the cluster can move to that version",
                "recipes.ctl.etcdctl.maintenance:validate_downgrade",
            ),
            Command(
                "enable <TARGET_VERSION>",
                "Lets members restart with that version",
                "recipes.ctl.etcdctl.maintenance:enable_downgrade",
            ),
            Command("cancel", "Reverts 'downgrade enable'", "recipes.ctl.etcdctl.maintenance:cancel_downgrade"),
        ),
        group=CLUSTER,
    )


def _check() -> Command:
    def flags(name: str, load: str) -> tuple[Flag, ...]:
        return (
            Flag("load", "s", load),
            Flag("prefix", f"/etcdctl-check-{name}/", "where the test writes; must hold no keys"),
            Flag("auto-compact", False, "afterwards, discard the whole store's history"),
            Flag("auto-defrag", False, "afterwards, run 'defrag' on each endpoint"),
        )

    return Command(
        "check <subcommand>",
        "Runs load tests",
        children=(
            Command(
                "perf [options]",
                "Measures write throughput and latency, and reports pass or fail",
                "recipes.ctl.etcdctl.check:perf",
                flags=flags("perf", "write rate and client count: s, m, l or xl"),
            ),
            Command(
                "datascale [options]",
                "Measures how much server memory a set of keys takes",
                "recipes.ctl.etcdctl.check:datascale",
                long="Writes test data to the first endpoint, reports the memory used, and deletes the data.",
                flags=flags("datascale", "key and client count: s, m, l or xl"),
            ),
        ),
        group=UTILITY,
    )


def _make_mirror() -> Command:
    return Command(
        "make-mirror [options] <destination>",
        "Copies keys to another cluster and keeps them up to date",
        "recipes.ctl.etcdctl.make_mirror:run",
        long=_MIRROR_LONG,
        flags=(
            Flag("prefix", "", "copy only keys that start with this"),
            Flag("rev", 0, "skip the initial copy and replay changes from this revision"),
            Flag("max-txn-ops", 128, "split writes into transactions of at most this many operations"),
            Flag("dest-prefix", "", "replace --prefix with this in the copied keys"),
            Flag("no-dest-prefix", False, "strip --prefix from the copied keys"),
            Flag("dest-cert", "", "like --cert, for the destination"),
            Flag("dest-key", "", "like --key, for the destination"),
            Flag("dest-cacert", "", "like --cacert, for the destination"),
            Flag("dest-insecure-transport", True, "like --insecure-transport, for the destination"),
            Flag("dest-user", "", "like --user, for the destination"),
            Flag("dest-password", "", "like --password, for the destination"),
        ),
        group=UTILITY,
    )


def _auth() -> Command:
    return Command(
        "auth <subcommand>",
        "Turns access control on or off",
        children=(
            Command(
                "enable",
                "Requires clients to log in; create the user root first",
                "recipes.ctl.etcdctl.auth:enable",
            ),
            Command("disable", "Gives every client full access", "recipes.ctl.etcdctl.auth:disable"),
            Command("status", "Shows whether clients must log in", "recipes.ctl.etcdctl.auth:status"),
        ),
        group=AUTHENTICATION,
    )


def _user() -> Command:
    return Command(
        "user <subcommand>",
        "Manages users, their passwords and their roles",
        children=(
            Command(
                "add <user>[:<password>] [options]",
                "Creates a user with no roles",
                "recipes.ctl.etcdctl.user:add",
                flags=(
                    Flag("interactive", True, "prompt for the password; false takes it from standard input"),
                    Flag("new-user-password", "", "use this password without prompting"),
                    Flag("no-password", False, "allow login only by client certificate"),
                ),
            ),
            Command("delete <user>", "Removes a user's account", "recipes.ctl.etcdctl.user:delete"),
            Command(
                "get <user> [options]",
                "Shows a user's roles",
                "recipes.ctl.etcdctl.user:get",
                flags=(Flag("detail", False, "also show what each role may read and write"),),
            ),
            Command("list", "Prints each user's name", "recipes.ctl.etcdctl.user:list_users"),
            Command(
                "passwd <user> [options]",
                "Sets a new password",
                "recipes.ctl.etcdctl.user:change_password",
                flags=(Flag("interactive", True, "prompt for the password; false takes it from standard input"),),
            ),
            Command("grant-role <user> <role>", "Adds to a user's roles", "recipes.ctl.etcdctl.user:grant_role"),
            Command(
                "revoke-role <user> <role>",
                "Removes one of a user's roles",
                "recipes.ctl.etcdctl.user:revoke_role",
            ),
        ),
        group=AUTHENTICATION,
    )


def _role() -> Command:
    def ranges(verb: str) -> tuple[Flag, Flag]:
        return (
            Flag("prefix", False, f"{verb} access to every key that starts with <key>"),
            Flag("from-key", False, f"{verb} access to <key> and every key that sorts after it"),
        )

    return Command(
        "role <subcommand>",
        "Manages roles, which give access to keys",
        children=(
            Command("add <role>", "Creates a role with no permissions", "recipes.ctl.etcdctl.role:add"),
            Command("delete <role>", "Removes a role, also from its users", "recipes.ctl.etcdctl.role:delete"),
            Command("get <role>", "Shows what a role may read and write", "recipes.ctl.etcdctl.role:get"),
            Command("list", "Prints each role's name", "recipes.ctl.etcdctl.role:list_roles"),
            Command(
                "grant-permission [options] <role> <read|write|readwrite> <key> [endkey]",
                "Gives a role read, write or readwrite access to keys",
                "recipes.ctl.etcdctl.role:grant_permission",
                flags=ranges("grant"),
            ),
            Command(
                "revoke-permission <role> <key> [endkey]",
                "Withdraws a role's access to keys",
                "recipes.ctl.etcdctl.role:revoke_permission",
                flags=ranges("revoke"),
            ),
            grant_recipe(),
            grant_service(),
        ),
        group=AUTHENTICATION,
    )


def build(program: str = "kvctl") -> Command:
    """Build the command tree.

    Args:
        program: The program name shown in help and error messages.
    """
    return Command(
        program,
        "Runs and inspects Python services and their coordination store.",
        shared=GLOBAL_FLAGS,
        long=_ROOT_LONG,
        groups=(APPLICATION, RECIPES, CONCURRENCY, KEYS, SIDECARS, CLUSTER, AUTHENTICATION, UTILITY),
        children=(
            get_command(),
            put_command(),
            del_command(),
            undelete_command(KEYS),
            Command(
                "txn [options]",
                "Compares, reads and writes several keys atomically",
                "recipes.ctl.etcdctl.txn:run",
                long=_TXN_LONG,
                flags=(Flag("interactive", False, "prompt for each section", short="i"),),
                group=KEYS,
            ),
            Command(
                "compaction [options] <revision>",
                "Discards the history before a revision",
                "recipes.ctl.etcdctl.maintenance:compact",
                flags=(Flag("physical", False, "return only after the space is freed"),),
                group=KEYS,
            ),
            Command(
                "alarm <subcommand>",
                "Shows and clears the NOSPACE and CORRUPT alarms",
                children=(
                    Command("disarm", "Clears every raised alarm", "recipes.ctl.etcdctl.maintenance:disarm_alarms"),
                    Command("list", "Shows the raised alarms by member", "recipes.ctl.etcdctl.maintenance:list_alarms"),
                ),
                group=CLUSTER,
            ),
            Command(
                "defrag",
                "Reclaims unused disk space on each endpoint",
                "recipes.ctl.etcdctl.maintenance:defragment",
                shared=(_CLUSTER,),
                flags=(Flag("data-dir", "", "not supported; only running members can be defragmented"),),
                group=CLUSTER,
            ),
            _endpoint(),
            Command(
                "move-leader <memberID>",
                "Makes the given member the Raft leader",
                "recipes.ctl.etcdctl.maintenance:move_leader",
                group=CLUSTER,
            ),
            watch_command(),
            Command(
                "version",
                f"Shows {program}'s release and the API version that it speaks",
                "recipes.ctl.etcdctl.version:run",
                group=UTILITY,
            ),
            _lease(),
            _member(),
            _cluster(),
            _snapshot(),
            _embedded(),
            Command(
                "lock <lockname> [command [argument ...]]",
                "Holds a lock until interrupted, or while a command runs",
                "recipes.ctl.etcdctl.lock:run",
                flags=(
                    Flag("ttl", 10, "seconds until the lock is released if this process dies"),
                    Flag("stop-on-loss", False, "send the command one SIGTERM when the lock is lost, and never kill"),
                    *_ACQUIRE_FLAGS,
                ),
                group=CONCURRENCY,
            ),
            Command(
                "elect <election-name> [proposal]",
                "Campaigns for leadership, or follows who leads",
                "recipes.ctl.etcdctl.elect:run",
                flags=(
                    Flag("listen", False, "print each new leader instead of campaigning", short="l"),
                    Flag("ttl", 60, "seconds until the leader's session expires if this process dies"),
                    *_ACQUIRE_FLAGS,
                ),
                long="Holds leadership until interrupted, or while a command runs:\n\n$ kvctl elect NAME PROPOSAL "
                "-- ./job",
                group=CONCURRENCY,
            ),
            _downgrade(),
            _check(),
            _make_mirror(),
            _auth(),
            _user(),
            _role(),
            *recipe_commands(),
            *sidecar_commands(),
            Command(
                "completion [bash|zsh|fish]",
                "Prints a tab completion script for a shell",
                "recipes.ctl.etcdctl.completion:run",
                long="Prints a shell completion script. To load it:\n\n$ source <(kvctl completion bash)",
                group=UTILITY,
            ),
            Command(
                "options",
                "Lists the connection and output flags that every command accepts",
                "recipes.ctl.dispatch:options_command",
                group=UTILITY,
            ),
            Command(
                "help [command]",
                "Explains a command and its flags",
                "recipes.ctl.dispatch:help_command",
                long="Shows help for the given command.",
                group=UTILITY,
            ),
        ),
    )
