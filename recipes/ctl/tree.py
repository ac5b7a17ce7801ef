"""The command tree: declares every ``kvctl`` command and its flags.

Names, defaults and one-line descriptions match etcdctl's, because completion scripts parse the help. Building the tree
does not import any command module.
"""

from __future__ import annotations

from recipes.ctl.admin.tree import RECIPES, grant_recipe, grant_service, recipe_commands, undelete_command
from recipes.ctl.core.commands import Command
from recipes.ctl.core.flags import DURATION, KILL_AFTER, STOP_SIGNAL, Flag
from recipes.ctl.sidecar.tree import SIDECARS, sidecar_commands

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
    Flag("endpoints", ["127.0.0.1:2379"], "gRPC endpoints", kind="stringSlice"),
    Flag("debug", False, "enable client-side debug logging"),
    Flag("write-out", "simple", "set the output format (fields, json, protobuf, simple, table)", short="w"),
    Flag("hex", False, "print byte strings as hex encoded strings"),
    Flag("dial-timeout", 2 * SECOND, "dial timeout for client connections", kind=DURATION),
    Flag(
        "command-timeout",
        5 * SECOND,
        "timeout for short running command (excluding dial timeout)",
        kind=DURATION,
    ),
    Flag("keepalive-time", 2 * SECOND, "keepalive time for client connections", kind=DURATION),
    Flag("keepalive-timeout", 6 * SECOND, "keepalive timeout for client connections", kind=DURATION),
    Flag(
        "max-request-bytes",
        0,
        "client-side request send limit in bytes (if 0, it defaults to 2.0 MiB (2 * 1024 * 1024).)",
    ),
    Flag("max-recv-bytes", 0, 'client-side response receive limit in bytes (if 0, it defaults to "math.MaxInt32")'),
    Flag("insecure-transport", True, "disable transport security for client connections"),
    Flag("insecure-discovery", True, "accept insecure SRV records describing cluster endpoints"),
    Flag(
        "insecure-skip-tls-verify",
        False,
        "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)",
    ),
    Flag("cert", "", "identify secure client using this TLS certificate file"),
    Flag("key", "", "identify secure client using this TLS key file"),
    Flag("cacert", "", "verify certificates of TLS-enabled secure servers using this CA bundle"),
    Flag(
        "auth-jwt-token",
        "",
        "JWT token used for authentication (if this option is used, --user and --password should not be set)",
    ),
    Flag("user", "", "username[:password] for authentication (prompt if password is not supplied)"),
    Flag(
        "password",
        "",
        "password for authentication (if this option is used, --user option shouldn't include password)",
    ),
    Flag("discovery-srv", "", "domain name to query for SRV records describing cluster endpoints", short="d"),
    Flag("discovery-srv-name", "", "service name to query when using DNS discovery"),
)

KEYS = "Key-value commands"
CLUSTER = "Cluster maintenance commands"
CONCURRENCY = "Concurrency commands"
AUTHENTICATION = "Authentication commands"
UTILITY = "Utility commands"

_CLUSTER = Flag("cluster", False, "use all endpoints from the cluster member list")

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
        "Gets the key or a range of keys",
        "recipes.ctl.etcdctl.get:run",
        flags=(
            Flag("consistency", "l", "Linearizable(l) or Serializable(s)"),
            Flag("order", "", "Order of results; ASCEND or DESCEND (ASCEND by default)"),
            Flag("sort-by", "", "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION"),
            Flag("limit", 0, "Maximum number of results"),
            Flag("prefix", False, "Get keys with matching prefix"),
            Flag("from-key", False, "Get keys that are greater than or equal to the given key using byte compare"),
            Flag("rev", 0, "Specify the kv revision"),
            Flag("keys-only", False, "Get only the keys"),
            Flag("count-only", False, "Get only the count"),
            Flag("print-value-only", False, 'Only write values when using the "simple" output format'),
            Flag("min-create-rev", 0, "Minimum create revision"),
            Flag("max-create-rev", 0, "Maximum create revision"),
            Flag("min-mod-rev", 0, "Minimum modification revision"),
            Flag("max-mod-rev", 0, "Maximum modification revision"),
            Flag("stream", False, "Use the RangeStream RPC"),
        ),
        group=KEYS,
    )


def put_command() -> Command:
    """Declare ``put``. Also used to parse ``txn`` operations."""
    return Command(
        "put [options] <key> <value> (<value> can also be given from stdin)",
        "Puts the given key into the store",
        "recipes.ctl.etcdctl.put:run",
        long=_PUT_LONG,
        flags=(
            Flag("lease", "0", "lease ID (in hexadecimal) to attach to the key"),
            Flag("prev-kv", False, "return the previous key-value pair before modification"),
            Flag("ignore-value", False, "updates the key using its current value"),
            Flag("ignore-lease", False, "updates the key using its current lease"),
        ),
        group=KEYS,
    )


def del_command() -> Command:
    """Declare ``del``. Also used to parse ``txn`` operations."""
    return Command(
        "del [options] <key> [range_end]",
        "Removes the specified key or range of keys [key, range_end)",
        "recipes.ctl.etcdctl.delete:run",
        flags=(
            Flag("prefix", False, "delete keys with matching prefix"),
            Flag("prev-kv", False, "return deleted key-value pairs"),
            Flag("from-key", False, "delete keys that are greater than or equal to the given key using byte compare"),
            Flag("range", False, "delete range of keys"),
        ),
        group=KEYS,
    )


def watch_command() -> Command:
    """Declare ``watch``. Also used to parse input lines in interactive mode."""
    return Command(
        "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
        "Watches events stream on keys or prefixes",
        "recipes.ctl.etcdctl.watch:run",
        flags=(
            Flag("interactive", False, "Interactive mode", short="i"),
            Flag("prefix", False, "Watch on a prefix if prefix is set"),
            Flag("rev", 0, "Revision to start watching"),
            Flag("prev-kv", False, "get the previous key-value pair before the event happens"),
            Flag("progress-notify", False, "get periodic watch progress notification from server"),
        ),
        group=KEYS,
    )


def _lease() -> Command:
    return Command(
        "lease <subcommand>",
        "Lease related commands",
        children=(
            Command("grant <ttl>", "Creates leases", "recipes.ctl.etcdctl.lease:grant"),
            Command("revoke <leaseID>", "Revokes leases", "recipes.ctl.etcdctl.lease:revoke"),
            Command(
                "timetolive <leaseID> [options]",
                "Get lease information",
                "recipes.ctl.etcdctl.lease:time_to_live",
                flags=(Flag("keys", False, "Get keys attached to this lease"),),
            ),
            Command("list", "List all active leases", "recipes.ctl.etcdctl.lease:list_leases"),
            Command(
                "keep-alive [options] <leaseID>",
                "Keeps leases alive (renew)",
                "recipes.ctl.etcdctl.lease:keep_alive",
                flags=(Flag("once", False, "Renews the lease once and exits immediately"),),
            ),
        ),
        group=KEYS,
    )


def _endpoint() -> Command:
    return Command(
        "endpoint <subcommand>",
        "Endpoint related commands",
        shared=(_CLUSTER,),
        children=(
            Command(
                "health",
                "Checks the healthiness of endpoints specified in `--endpoints` flag",
                "recipes.ctl.etcdctl.endpoint:health",
            ),
            Command(
                "status",
                "Prints out the status of endpoints specified in `--endpoints` flag",
                "recipes.ctl.etcdctl.endpoint:status",
                long="With --write-out=simple, one line per endpoint: endpoint, ID, version, storage version, "
                "db size, in use,\npercentage not in use, quota, is leader, is learner, raft term, raft index, raft "
                "applied index, errors,\ndowngrade target version, downgrade enabled.",
            ),
            Command(
                "hashkv",
                "Prints the KV history hash for each endpoint in --endpoints",
                "recipes.ctl.etcdctl.endpoint:hash_kv",
                flags=(Flag("rev", 0, "maximum revision to hash (default: latest revision)"),),
            ),
        ),
        group=CLUSTER,
    )


def _member() -> Command:
    return Command(
        "member <subcommand>",
        "Membership related commands",
        children=(
            Command(
                "add <memberName> [options]",
                "Adds a member into the cluster",
                "recipes.ctl.etcdctl.member:add",
                flags=(
                    Flag("peer-urls", "", "comma separated peer URLs for the new member."),
                    Flag("learner", False, "indicates if the new member is raft learner"),
                ),
            ),
            Command("remove <memberID>", "Removes a member from the cluster", "recipes.ctl.etcdctl.member:remove"),
            Command(
                "update <memberID> [options]",
                "Updates a member in the cluster",
                "recipes.ctl.etcdctl.member:update",
                flags=(Flag("peer-urls", "", "comma separated peer URLs for the updated member."),),
            ),
            Command(
                "list",
                "Lists all members in the cluster",
                "recipes.ctl.etcdctl.member:list_members",
                flags=(Flag("consistency", "l", "Linearizable(l) or Serializable(s)"),),
                long="With --write-out=simple, one line per member: ID, status, name, peer addresses, client "
                "addresses, is learner.\nA self-healing cluster adds each member's role and time since last contact, "
                "and reports on standard error what it is waiting for.",
            ),
            Command(
                "promote <memberID>",
                "Promotes a non-voting member in the cluster",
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
                "recipes.ctl.etcdctl.cluster:resize",
                long="Spares are promoted two at a time; surplus voters become spares. 'member list' shows progress.",
            ),
        ),
        group=CLUSTER,
    )


def _snapshot() -> Command:
    return Command(
        "snapshot <subcommand>",
        "Manages etcd node snapshots",
        children=(
            Command(
                "save <filename>",
                "Stores an etcd node backend snapshot to a given file",
                "recipes.ctl.etcdctl.snapshot:save",
                long="Uses the first healthy endpoint or, if none is healthy, the one with the newest data.",
            ),
            Command(
                "get <filename> <key> [range_end]",
                "Gets the key or a range of keys from a snapshot, without a server",
                "recipes.ctl.etcdctl.snapshot_files:get",
                flags=[flag for flag in get_command().flags if flag.name not in ("consistency", "stream")],
            ),
            Command(
                "diff <filename> [prefix]",
                "Shows which keys were deleted, changed or added since a snapshot",
                "recipes.ctl.recovery.snapshot_diff:run",
                flags=(Flag("to", "", "Compare with this snapshot instead of the cluster"),),
            ),
            Command(
                "status <filename>",
                "Gets backend snapshot status of a given file",
                "recipes.ctl.etcdctl.snapshot_files:status",
                long="With --write-out=simple: hash, revision, total keys, total size, storage version.",
            ),
            Command(
                "restore <filename> --data-dir {output dir} [options]",
                "Restores a snapshot of kvserver or etcd to a data directory of kvserver",
                "recipes.ctl.etcdctl.snapshot_files:restore",
                long=_RESTORE_LONG,
                flags=(
                    Flag("data-dir", "", "Path to the output data directory"),
                    Flag("wal-dir", "", "Path to the WAL directory (use --data-dir if none given)"),
                    Flag(
                        "initial-cluster",
                        "default=http://localhost:2380",
                        "Initial cluster configuration for restore bootstrap",
                    ),
                    Flag(
                        "initial-cluster-token",
                        "etcd-cluster",
                        "Initial cluster token for the etcd cluster during restore bootstrap",
                    ),
                    Flag(
                        "initial-advertise-peer-urls",
                        "http://localhost:2380",
                        "List of this member's peer URLs to advertise to the rest of the cluster",
                    ),
                    Flag("name", "default", "Human-readable name for this member"),
                    Flag(
                        "skip-hash-check",
                        False,
                        "Accept a file without a checksum and verify every value instead (for a database copied from "
                        "an etcd data directory)",
                    ),
                    Flag("initial-memory-map-size", 0, "Ignored; accepted for compatibility with etcdutl"),
                    Flag(
                        "bump-revision",
                        1_000_000_000,
                        "How much to increase the latest revision after restore; the default applies only to a "
                        "revision that is ahead of the clock",
                    ),
                    Flag(
                        "mark-compacted",
                        True,
                        "Mark the latest revision after restore as the point of scheduled compaction (always, if the "
                        "revision is increased)",
                    ),
                ),
            ),
            Command(
                "hashkv <filename>",
                "Prints the KV history hash of a given file",
                "recipes.ctl.etcdctl.snapshot_files:hash_kv",
                flags=(Flag("rev", 0, "maximum revision to hash (default: latest revision)"),),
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
        group=RECIPES,
    )


def _downgrade() -> Command:
    return Command(
        "downgrade <TARGET_VERSION>",
        "Downgrade related commands",
        children=(
            Command(
                "validate <TARGET_VERSION>",
                "Validate downgrade capability before starting downgrade",
                "recipes.ctl.etcdctl.downgrade:validate",
            ),
            Command(
                "enable <TARGET_VERSION>", "Start a downgrade action to cluster", "recipes.ctl.etcdctl.downgrade:enable"
            ),
            Command("cancel", "Cancel the ongoing downgrade action to cluster", "recipes.ctl.etcdctl.downgrade:cancel"),
        ),
        group=CLUSTER,
    )


def _check() -> Command:
    def flags(name: str, load: str) -> tuple[Flag, ...]:
        return (
            Flag("load", "s", load),
            Flag("prefix", f"/etcdctl-check-{name}/", f"The prefix for writing the {what[name]} check's keys."),
            Flag("auto-compact", False, "Compact storage with last revision after test is finished."),
            Flag("auto-defrag", False, "Defragment storage after test is finished."),
        )

    what = {"perf": "performance", "datascale": "datascale"}
    loads = "Accepted workloads: s(small), m(medium), l(large), xl(xLarge)"
    return Command(
        "check <subcommand>",
        "commands for checking properties of the etcd cluster",
        children=(
            Command(
                "perf [options]",
                "Check the performance of the etcd cluster",
                "recipes.ctl.etcdctl.check:perf",
                flags=flags(
                    "perf",
                    f"The performance check's workload model. {loads}. Different workload models use different "
                    "configurations in terms of number of clients and expected throughput.",
                ),
            ),
            Command(
                "datascale [options]",
                "Check the memory usage of holding data for different workloads on a given server endpoint.",
                "recipes.ctl.etcdctl.check:datascale",
                long="Writes test data to the first endpoint, reports the memory used, and deletes the data.",
                flags=flags("datascale", f"The datascale check's workload model. {loads}"),
            ),
        ),
        group=UTILITY,
    )


def _make_mirror() -> Command:
    return Command(
        "make-mirror [options] <destination>",
        "Makes a mirror at the destination etcd cluster",
        "recipes.ctl.etcdctl.make_mirror:run",
        long=_MIRROR_LONG,
        flags=(
            Flag("prefix", "", "Key-value prefix to mirror"),
            Flag("rev", 0, "Specify the kv revision to start to mirror"),
            Flag("max-txn-ops", 128, "Maximum number of operations permitted in a transaction during syncing updates."),
            Flag(
                "dest-prefix",
                "",
                "destination prefix to mirror a prefix to a different prefix in the destination cluster",
            ),
            Flag("no-dest-prefix", False, "mirror key-values to the root of the destination cluster"),
            Flag("dest-cert", "", "Identify secure client using this TLS certificate file for the destination cluster"),
            Flag("dest-key", "", "Identify secure client using this TLS key file"),
            Flag("dest-cacert", "", "Verify certificates of TLS enabled secure servers using this CA bundle"),
            Flag("dest-insecure-transport", True, "Disable transport security for client connections"),
            Flag(
                "dest-user",
                "",
                "Destination username[:password] for authentication (prompt if password is not supplied)",
            ),
            Flag(
                "dest-password",
                "",
                "Destination password for authentication (if this option is used, --user option shouldn't include "
                "password)",
            ),
        ),
        group=UTILITY,
    )


def _auth() -> Command:
    return Command(
        "auth <enable or disable>",
        "Enable or disable authentication",
        children=(
            Command("enable", "Enables authentication", "recipes.ctl.etcdctl.auth:enable"),
            Command("disable", "Disables authentication", "recipes.ctl.etcdctl.auth:disable"),
            Command("status", "Returns authentication status", "recipes.ctl.etcdctl.auth:status"),
        ),
        group=AUTHENTICATION,
    )


def _user() -> Command:
    return Command(
        "user <subcommand>",
        "User related commands",
        children=(
            Command(
                "add <user name or user:password> [options]",
                "Adds a new user",
                "recipes.ctl.etcdctl.user:add",
                flags=(
                    Flag("interactive", True, "Read password from stdin instead of interactive terminal"),
                    Flag("new-user-password", "", "Supply password from the command line flag"),
                    Flag("no-password", False, "Create a user without password (CN based auth only)"),
                ),
            ),
            Command("delete <user name>", "Deletes a user", "recipes.ctl.etcdctl.user:delete"),
            Command(
                "get <user name> [options]",
                "Gets detailed information of a user",
                "recipes.ctl.etcdctl.user:get",
                flags=(Flag("detail", False, "Show permissions of roles granted to the user"),),
            ),
            Command("list", "Lists all users", "recipes.ctl.etcdctl.user:list_users"),
            Command(
                "passwd <user name> [options]",
                "Changes password of user",
                "recipes.ctl.etcdctl.user:change_password",
                flags=(Flag("interactive", True, "If true, read password from stdin instead of interactive terminal"),),
            ),
            Command(
                "grant-role <user name> <role name>", "Grants a role to a user", "recipes.ctl.etcdctl.user:grant_role"
            ),
            Command(
                "revoke-role <user name> <role name>",
                "Revokes a role from a user",
                "recipes.ctl.etcdctl.user:revoke_role",
            ),
        ),
        group=AUTHENTICATION,
    )


def _role() -> Command:
    def ranges(verb: str, noun: str) -> tuple[Flag, Flag]:
        return (
            Flag("prefix", False, f"{verb} a prefix permission"),
            Flag(
                "from-key",
                False,
                f"{verb} a permission of {noun} that are greater than or equal to the given key using byte compare",
            ),
        )

    return Command(
        "role <subcommand>",
        "Role related commands",
        children=(
            Command("add <role name>", "Adds a new role", "recipes.ctl.etcdctl.role:add"),
            Command("delete <role name>", "Deletes a role", "recipes.ctl.etcdctl.role:delete"),
            Command("get <role name>", "Gets detailed information of a role", "recipes.ctl.etcdctl.role:get"),
            Command("list", "Lists all roles", "recipes.ctl.etcdctl.role:list_roles"),
            Command(
                "grant-permission [options] <role name> <permission type> <key> [endkey]",
                "Grants a key to a role",
                "recipes.ctl.etcdctl.role:grant_permission",
                flags=ranges("grant", "keys"),
            ),
            Command(
                "revoke-permission <role name> <key> [endkey]",
                "Revokes a key from a role",
                "recipes.ctl.etcdctl.role:revoke_permission",
                flags=ranges("revoke", "keys"),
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
        "A simple command line client for etcd3." if program == "etcdctl" else "A command line client for etcd v3.",
        shared=GLOBAL_FLAGS,
        groups=(KEYS, CLUSTER, CONCURRENCY, RECIPES, SIDECARS, AUTHENTICATION, UTILITY),
        children=(
            get_command(),
            put_command(),
            del_command(),
            undelete_command(KEYS),
            Command(
                "txn [options]",
                "Txn processes all the requests in one transaction",
                "recipes.ctl.etcdctl.txn:run",
                long=_TXN_LONG,
                flags=(Flag("interactive", False, "Input transaction in interactive mode", short="i"),),
                group=KEYS,
            ),
            Command(
                "compaction [options] <revision>",
                "Compacts the event history in etcd",
                "recipes.ctl.etcdctl.compaction:run",
                flags=(
                    Flag("physical", False, "'true' to wait for compaction to physically remove all old revisions"),
                ),
                group=KEYS,
            ),
            Command(
                "alarm <subcommand>",
                "Alarm related commands",
                children=(
                    Command("disarm", "Disarms all alarms", "recipes.ctl.etcdctl.alarm:disarm"),
                    Command("list", "Lists all alarms", "recipes.ctl.etcdctl.alarm:list_alarms"),
                ),
                group=CLUSTER,
            ),
            Command(
                "defrag",
                "Defragments the storage of the etcd members with given endpoints",
                "recipes.ctl.etcdctl.defrag:run",
                shared=(_CLUSTER,),
                flags=(Flag("data-dir", "", "Optional. If present, defragments a data directory not in use by etcd."),),
                group=CLUSTER,
            ),
            _endpoint(),
            Command(
                "move-leader <transferee-member-id>",
                "Transfers leadership to another etcd cluster member.",
                "recipes.ctl.etcdctl.move_leader:run",
                group=CLUSTER,
            ),
            watch_command(),
            Command("version", f"Prints the version of {program}", "recipes.ctl.etcdctl.version:run", group=UTILITY),
            _lease(),
            _member(),
            _cluster(),
            _snapshot(),
            _embedded(),
            Command(
                "lock <lockname> [exec-command arg1 arg2 ...]",
                "Acquires a named lock",
                "recipes.ctl.etcdctl.lock:run",
                flags=(
                    Flag("ttl", 10, "timeout for session"),
                    Flag("stop-on-loss", False, "send the command one SIGTERM when the lock is lost, and never kill"),
                    *_ACQUIRE_FLAGS,
                ),
                group=CONCURRENCY,
            ),
            Command(
                "elect <election-name> [proposal]",
                "Observes and participates in leader election",
                "recipes.ctl.etcdctl.elect:run",
                flags=(
                    Flag("listen", False, "observation mode", short="l"),
                    Flag("ttl", 60, "timeout for the leader's session"),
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
                "Generate completion script",
                "recipes.ctl.etcdctl.completion:run",
                long="Prints a shell completion script. To load it:\n\n$ source <(kvctl completion bash)",
                group=UTILITY,
            ),
            Command(
                "options", "Show the global command-line flags", "recipes.ctl.dispatch:options_command", group=UTILITY
            ),
            Command(
                "help [command]",
                "Help about any command",
                "recipes.ctl.dispatch:help_command",
                long="Shows help for the given command.",
                group=UTILITY,
            ),
        ),
    )
