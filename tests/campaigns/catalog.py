"""The only list of campaigns, benchmarks and release steps. A release's commands are sized for two cores."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from tests.tools.release_check.step import DEPENDENCIES, EVERYTHING, PRODUCT, SERVER, ByHand, Lane, Stage, Step

_DATABASES = ("postgres", "mariadbd", "mariadb")
_NETWORK = ("root", "unshare", "nsenter", "ip", "nft", "vde_switch", "wirefilter", "haproxy", "nginx")
_BROWSER = ("chromium", "chromedriver")
_OTHER_CLIENTS = ("go", "curl", "h2load", "wrk", "node", "npm", "php", "dig")
_DAEMONS = ("systemctl", "systemd-resolved", "nginx", "pgbouncer", "dnsmasq", "prometheus", "promtool")
_LONG_SUITES = ("history", "strace", *_DATABASES, *_NETWORK, *_BROWSER, *_OTHER_CLIENTS, *_DAEMONS)

_WITH_SAMPLES = (*PRODUCT, "examples", "README.md")

_WITH_TESTS = (
    *_WITH_SAMPLES,
    ".ci",
    "Makefile",
    "docs",
    "tests",
    # These files only order the tests and list equivalent mutants, and are updated during a release.
    ":!tests/support/durations.json",
    ":!tests/campaigns/mutation/equivalent.toml",
)
"""The inputs of the pytest suites, which also execute the examples and the code in the manual."""

_POSITIONAL_ONLY = {"ONLY": "{}"}
_ONLY_ONE_PHRASE = {"ONLY": '--only "{}"'}
_OTHER_PRODUCTS = "-e .[bench]"

_OLD_PACKAGES = (
    "earlier releases need protobuf 6",
    "the counts include the calls within dependencies",
    "pydantic 2.9 does not accept",
    "this version of pydantic-settings",
    "this version of SQLAlchemy",
    "this exporter mislabels",
    "with this Tornado, a handshake gets 501",
)

_suite = partial(Step, stage=Stage.SUITES, inputs=_WITH_TESTS)
_quick_check = partial(Step, stage=Stage.QUICK)

_MAIN_SUITE = _quick_check(
    "test", "Python 3.11 on Debian 12, x86-64: the main suite", "make test", inputs=EVERYTHING, reads_prose=True
)

_QUICK_CHECKS = [
    _quick_check(
        "lint",
        "Style, types and import contracts",
        "make lint",
        inputs=EVERYTHING,
        reads_prose=True,
        prints_result=False,
    ),
    _quick_check(
        "docs",
        "The manual builds, and its search works",
        "make test-search",
        needs=_BROWSER,
        inputs=EVERYTHING,
        reads_prose=True,
    ),
    _quick_check(
        "proxies",
        "The blocking classes have the signatures and docstrings of the async ones",
        "python -m pytest -q tests/recipes/sync/test_api_parity.py",
        inputs=_WITH_TESTS,
        reads_prose=True,
    ),
    # The slow suite has this test too, but an edit of the changelog does not repeat that suite.
    _quick_check(
        "surface",
        "The changelog names every breaking change of the documented API",
        "python -m pytest -q tests/compatibility/released/test_surface.py",
        inputs=EVERYTHING,
    ),
    _quick_check(
        "wheel",
        "A wheel installs and runs",
        "python -m tests.platforms.installation wheel",
        needs=("commit",),
        inputs=_WITH_SAMPLES,
    ),
    _quick_check(
        "git-url",
        "A git URL installs and runs",
        "python -m tests.platforms.installation git",
        needs=("commit",),
        inputs=_WITH_SAMPLES,
    ),
    _quick_check("demo", "The tour runs", "make demo", inputs=(*_WITH_SAMPLES, "Makefile"), prints_result=False),
    _quick_check(
        "call-counts",
        "Common operations cost at most 5 % more calls than in the last release",
        "make bench NAME=calls",
        needs=("history",),
        inputs=_WITH_TESTS,
        prints_result=False,
    ),
]

_ARM64 = Step(
    "arm64",
    "Linux on 64-bit ARM, emulated by qemu",
    "python -m tests.platforms.arm64",
    stage=Stage.SUITES,
    needs=("micromamba", "qemu-aarch64-static"),
    inputs=_WITH_SAMPLES,
)

_OTHER_PLATFORMS = [
    *(
        _suite(
            f"python-{version}",
            f"Python {version}: the main suite",
            f"python -m tests.platforms {version} --make-test",
            needs=("micromamba",),
        )
        for version in ("3.12", "3.13", "3.14")
    ),
    _suite(
        "python-3.15",
        "Python 3.15: the quick tests of the recipes, the client, HTTP/2 and storage",
        "python -m tests.platforms newest --short",
        needs=("micromamba",),
    ),
    _suite(
        "oldest",
        "The oldest allowed dependencies: the main suite, and a few tests with each later protobuf",
        "make test-minimum",
        expected_skips=_OLD_PACKAGES,
    ),
    _suite(
        "oldest-short",
        "The oldest allowed dependencies: the slow tests of the integrations",
        "python -m tests.platforms oldest --short",
        expected_skips=_OLD_PACKAGES,
    ),
    _ARM64,
    _suite(
        "windows",
        "[Windows](#windows), under Wine: a few tests",
        "python -m tests.platforms windows --short",
        needs=("micromamba", "wine", "x86_64-w64-mingw32-ld"),
        expected_skips=("Windows ", "needs Linux for ", "cannot create a PID namespace"),
    ),
]

_SLOW_SUITES = [
    _suite(
        "test-slow",
        "Python 3.11: the slow suite, with the recipes on etcd 3.7.4, and some of them on 3.5.1",
        "make test-slow",
        needs=_LONG_SUITES,
        expected_skips=("make test-search$",),
    ),
    _suite("test-release", "Python 3.11: the release suite", "make test-release", needs=_LONG_SUITES),
]

_JITTER = Step(
    "jitter",
    "The recipes' tests pass with delays and stalls",
    "python -m tests.campaigns.jitter --seeds 10",
    inputs=_WITH_TESTS,
    by_hand=ByHand("python -m tests.campaigns.jitter", "ONLY=FILE SEEDS=20 SEED=7", templates=_POSITIONAL_ONLY),
)

# The tests are no input of this step. Only a sample's first score counts, and tests that were written for its
# survivors say nothing about other mutants.
_MUTATION = Step(
    "changed-lines",
    "The tests catch 90 % of small bugs in the lines that have changed since the last release",
    "python -m tests.campaigns.mutation --since release --mutants 100",
    needs=("history", *_DATABASES),
    timeout_seconds=1800,
)

_GROWTH = Step(
    "growth",
    "With ten times the data, no operation's cost grows beyond its stated limit",
    "python -m tests.bench.growth",
    Lane.SIMULATED,
)

_NARROW_ROLES = _suite(
    "narrow-roles", "The recipes touch only the keys that their roles grant", "make test-narrow-roles"
)

PLATFORMS = [_MAIN_SUITE, *_SLOW_SUITES, *_OTHER_PLATFORMS]
"""The rows of the table in ``docs/versions.md``."""

_CLUSTER = Step(
    "cluster",
    "The five recipes beside etcd, on one member and on three, also with TLS and a role",
    "python -m tests.bench.cluster",
    needs=("go",),
    by_hand=ByHand(hint="5 minutes; ONLY=publish ROUNDS=3", templates=_ONLY_ONE_PHRASE),
)
_PEERS = Step(
    "peers",
    "Tasks and locks beside Dramatiq, Celery, Huey and redis-py",
    "python -m tests.bench.peers",
    needs=("history", "redis-server"),
    by_hand=ByHand(
        hint="6 minutes; ONLY=enqueue ROUNDS=3",
        templates=_ONLY_ONE_PHRASE,
        packages=_OTHER_PRODUCTS,
    ),
)
_COORDINATION = Step(
    "coordination",
    "The five recipes beside ZooKeeper, NATS JetStream and Redis, also with 2 ms of network delay",
    "python -m tests.bench.coordination",
    needs=("redis-server", "nats-server", "java", "zookeeper"),
    by_hand=ByHand(hint="8 minutes; ONLY=delay", templates=_ONLY_ONE_PHRASE, packages=_OTHER_PRODUCTS),
)
_THREE_MEMBERS = Step(
    "three-members",
    "The throughput and latency of a cluster beside etcd",
    "python -m tests.bench --members 3",
    needs=("go", "h2load"),
    by_hand=ByHand(hint="ROUNDS=3", defaults={"JSON": "bench-3.json"}, templates=_ONLY_ONE_PHRASE),
)
_ROUND_TRIPS = Step(
    "round-trips",
    "The sequential round trips of a service's start, calls and stop, beside the last release",
    "python -m tests.bench.round_trips",
    by_hand=ByHand(hint="2 minutes"),
)

BENCHMARKS = [
    _CLUSTER,
    _PEERS,
    _COORDINATION,
    Step(
        "one-member",
        "The throughput and latency of a single server beside etcd",
        "python -m tests.bench",
        needs=("go", "h2load", "wrk"),
        by_hand=ByHand(hint="ROUNDS=3", defaults={"JSON": "bench-1.json"}, templates=_ONLY_ONE_PHRASE),
    ),
    _THREE_MEMBERS,
    Step(
        "recipes",
        "Locks and queues on kvserver and etcd, with one member and with three",
        "python -m tests.bench.workloads",
        by_hand=ByHand(hint="ONLY=queue", defaults={"JSON": "bench-recipes.json"}, templates=_ONLY_ONE_PHRASE),
    ),
    Step(
        "outbox",
        "The outbox's relay beside faststream-outbox, and its latency and costs",
        "python -m tests.bench.outbox",
        needs=("postgres",),
        by_hand=ByHand(hint="10 minutes; ONLY=drain", packages=_OTHER_PRODUCTS),
    ),
    Step(
        "fanout",
        "The channel layer and the Socket.IO manager beside Redis, and locks under their load",
        "python -m tests.bench.fanout",
        needs=("redis-server",),
        by_hand=ByHand(hint="2 minutes; RATE=100", packages=_OTHER_PRODUCTS),
    ),
    _ROUND_TRIPS,
    Step(
        "fleet",
        "What 1,000 services cost, and how they recover from server failures, beside the last release",
        "python -m tests.bench.fleet",
        by_hand=ByHand(hint="2 hours; ONLY=registered", templates={"ONLY": "--kinds {}"}),
    ),
    Step(
        "rejoin",
        "The requests with which 40 services recover from an outage, on throttled members",
        "python -m tests.bench.fleet.rejoin",
        by_hand=ByHand(hint="10 minutes"),
    ),
    Step(
        "calls",
        "The library's function calls for common operations; fails at 5 % more than in the last release",
        "python -m tests.bench.operations",
        by_hand=ByHand(hint="ONLY=lock", templates=_ONLY_ONE_PHRASE, then=("python -m tests.bench.calls",)),
    ),
    _GROWTH,
]
"""The benchmarks that ``make bench`` can run."""

_PUBLISHED_BENCHMARKS = [
    replace(step, name=f"bench-{step.name}", command=f"{step.command} --rounds 3 --write", prints_result=False)
    for step in (
        replace(
            _THREE_MEMBERS, name="puts", command=f"{_THREE_MEMBERS.command} --only 'range 100x1,every member 100x1'"
        ),
        _CLUSTER,
        _PEERS,
        _COORDINATION,
        _ROUND_TRIPS,
    )
]

EVIDENCE = [
    Step(
        "robustness",
        "Reads and writes are linearizable, and watches miss nothing",
        "python -m tests.compatibility.foreign.robustness --runs 26 --jobs 1 --folder build/trust/robustness",
        Lane.BUSY,
        needs=("go",),
        inputs=SERVER,
        by_hand=ByHand("python -m tests.compatibility.foreign.robustness", "RUNS=300 JOBS=4"),
    ),
    Step(
        "kills",
        "An acknowledged write survives `kill -9`",
        "python -m tests.campaigns.faults --rounds 10 --seed 7",
        Lane.BUSY,
        inputs=SERVER,
    ),
    Step(
        "power-loss",
        "An acknowledged write survives a power loss",
        "python -m tests.campaigns.power_loss --seed 7",
        Lane.BUSY,
        needs=("strace",),
    ),
    Step(
        "failover",
        "An acknowledged write survives the loss of the leader",
        "python -m tests.kvserver.integration --kills 5 --seed 7",
        Lane.BUSY,
        inputs=(*PRODUCT, "tests/compatibility/foreign/clients"),
    ),
    Step(
        "raft",
        "Raft stays safe when messages, writes and crashes are reordered",
        "python -m tests.campaigns.raft_explorer --seconds 1200",
        Lane.SIMULATED,
        # The search imports no third-party package.
        inputs=(),
        by_hand=ByHand(hint="SECONDS=60 SEED=7"),
    ),
    Step(
        "replicas",
        "Replicas that apply one log by different paths agree",
        "python -m tests.campaigns.replicas --seed 7",
        Lane.SIMULATED,
        inputs=DEPENDENCIES,
    ),
    Step(
        "sim",
        "A cluster survives power losses, disk faults and clock skew",
        "python -m tests.campaigns.sim --seeds 100 --processes 1",
        Lane.SIMULATED,
        inputs=DEPENDENCIES,
        by_hand=ByHand("python -m tests.campaigns.sim", "SEEDS=1000", defaults={"SEEDS": "200"}),
    ),
    Step(
        "sim-mutants",
        "The cluster simulation detects bugs",
        "python -m tests.campaigns.sim --mutants",
        Lane.SIMULATED,
        inputs=DEPENDENCIES,
    ),
    Step(
        "forming",
        "Bootstrap and member replacement cause no split brain",
        "python -m tests.campaigns.sim.forming --seeds 5000",
        Lane.SIMULATED,
        inputs=DEPENDENCIES,
    ),
    Step(
        "forming-mutants",
        "The bootstrap simulation detects bugs",
        "python -m tests.campaigns.sim.forming --mutants",
        Lane.SIMULATED,
        inputs=DEPENDENCIES,
    ),
    Step(
        "healing",
        "A cluster heals after partitions and lost, rolled-back or cloned disks",
        "python -m tests.kvserver.cluster.trials",
        Lane.WAITING,
        needs=("root", "unshare", "ip"),
    ),
    Step(
        "fuzz",
        "Malformed input does not crash or hang the server's parsers",
        "python -m tests.campaigns.fuzz --seconds 20 --seed 7",
        Lane.BUSY,
        inputs=DEPENDENCIES,
        by_hand=ByHand(
            "python -m tests.campaigns.fuzz",
            "10 minutes; SECONDS=30 ONLY=http2 SEED=7",
            templates=_POSITIONAL_ONLY,
            packages="-e .[fuzz]",
        ),
    ),
    Step(
        "chaos",
        "The recipes keep their guarantees under faults",
        "python -m tests.campaigns.chaos --seconds 300 --seed 7 --tokens simple",
        Lane.BUSY,
        by_hand=ByHand(
            "python -m tests.campaigns.chaos",
            "30 minutes; SECONDS=300 SEED=7 SERVER=etcd TOKENS=jwt; TOKENS= for no authentication",
            defaults={"TOKENS": "simple"},
        ),
    ),
    Step(
        "chaos-jwt",
        "The recipes also keep their guarantees when tokens expire while in use",
        "python -m tests.campaigns.chaos --seconds 300 --seed 7 --tokens jwt",
        Lane.BUSY,
    ),
    Step(
        "chaos-etcd",
        "The recipes also keep their guarantees on etcd",
        "python -m tests.campaigns.chaos --seconds 120 --seed 7 --server etcd",
        Lane.BUSY,
        needs=("go",),
    ),
    _suite("as-user", "The recipes' tests pass for a user whose simple or JWT tokens expire", "make test-as-user"),
    Step(
        "network",
        "The recipes recover from network faults within seconds",
        "python -m tests.campaigns.network --page tests/campaigns/network/RESULTS.md",
        Lane.ALONE,
        needs=_NETWORK,
        by_hand=ByHand("python -m tests.campaigns.network", "ONLY=nat SEED=7"),
    ),
    Step(
        "model-tasks",
        "Tasks make progress under faults",
        "python -m tests.campaigns.engine_model tasks --seeds 300",
        Lane.SIMULATED,
    ),
    Step(
        "model-pubsub",
        "Pub/sub accounts for every message through deploys",
        "python -m tests.campaigns.engine_model pubsub --seeds 300",
        Lane.SIMULATED,
    ),
    Step(
        "model-config",
        "Each process uses the intended configuration or reports a problem",
        "python -m tests.campaigns.engine_model config --seeds 300",
        Lane.SIMULATED,
    ),
    Step(
        "model-discovery",
        "Discovery converges on the healthy instances",
        "python -m tests.campaigns.engine_model discovery --seeds 300",
        Lane.SIMULATED,
    ),
    Step(
        "model-locks",
        "Locks and elections keep their limits through deploys",
        "python -m tests.campaigns.engine_model locks --seeds 300",
        Lane.SIMULATED,
    ),
    Step(
        "fencing",
        "A former holder's guarded write is rejected",
        "python -m tests.recipes.paused --rounds 200",
        Lane.WAITING,
    ),
    Step(
        "kvctl-lock",
        "A program under `kvctl lock` ends before the next begins",
        "python -m tests.recipes.ctl.process.trials --trials 100",
        Lane.WAITING,
    ),
    Step(
        "calls",
        "Idempotent calls survive restarts and kills, and no POST arrives twice",
        "python -m tests.campaigns.calls --callers 50",
        Lane.BUSY,
        by_hand=ByHand("python -m tests.campaigns.calls", "5 minutes"),
    ),
    Step(
        "storage-soak",
        "Storage needs no operator",
        "python -m tests.campaigns.storage_soak --budget-mib 4 --times 50 --seed 7",
        Lane.BUSY,
        by_hand=ByHand("python -m tests.campaigns.storage_soak", "BUDGET_MIB=8 SEED=7"),
    ),
    Step(
        "storage-recovery",
        "A cluster recovers from a full store or disk",
        "python -m tests.campaigns.storage_soak.recovery --seed 7",
        Lane.BUSY,
        needs=("root", "unshare"),
    ),
    Step(
        "ageing",
        "Nothing grows with instances and names that are gone",
        "python -m tests.campaigns.ageing --seed 7",
        Lane.BUSY,
    ),
    _GROWTH,
    Step(
        "soak",
        "Under lasting faults, an application loses no work and its memory stays level",
        "python -m tests.campaigns.soak --seconds 600 --seed 7",
        Lane.WAITING,
        by_hand=ByHand(
            "python -m tests.campaigns.soak", "30 minutes; SECONDS=600 SEED=7 SERVER=etcd", defaults={"SECONDS": "1800"}
        ),
    ),
    Step(
        "frameworks",
        "Under application servers, nothing runs twice",
        "python -m tests.campaigns.frameworks",
        Lane.WAITING,
        needs=("faketime",),
        inputs=(*PRODUCT, "examples/frameworks"),
        by_hand=ByHand(packages="-e .[servers]"),
    ),
    Step(
        "outbox",
        "Every committed event takes effect once, in its key's order",
        "python -m tests.campaigns.outbox --seconds 60 --seed 7",
        Lane.WAITING,
        needs=("go", *_DATABASES),
        by_hand=ByHand("python -m tests.campaigns.outbox", "SECONDS=60 SEED=7"),
    ),
    Step(
        "outbox-planted",
        "The outbox campaign detects bugs",
        "python -m tests.campaigns.outbox --planted --seed 7",
        Lane.BUSY,
        needs=_DATABASES,
    ),
    Step(
        "deposits",
        "A lock loses no update of a SQL row, although its holders freeze",
        "python -m tests.campaigns.deposits --deposits 2000 --freezes 8 --seed 7",
        Lane.WAITING,
        needs=_DATABASES,
    ),
    Step(
        "restore",
        "A restore loses no event of an outbox, and leaves no worker stuck",
        "python -m tests.campaigns.restore --restores 20 --seed 7",
        Lane.WAITING,
    ),
    Step(
        "wagtail",
        "Wagtail runs on the Django backend, on PostgreSQL with `ATOMIC_REQUESTS`; with the outbox, it loses no job",
        "python -m tests.campaigns.wagtail_site",
        Lane.BUSY,
        needs=("postgres",),
        by_hand=ByHand(packages="wagtail"),
    ),
    Step(
        "embedded-kills",
        "An embedded server loses nothing",
        "python -m tests.campaigns.embedded --kills 200 --events 0 --seed 7",
        Lane.BUSY,
    ),
    Step(
        "embedded-directories",
        "An embedded store survives copies, restores, moves and deletions",
        "python -m tests.campaigns.embedded --kills 0 --events 60 --seed 7",
        Lane.BUSY,
    ),
]
"""The rows of the table in ``docs/trust.md``."""

STEPS = [
    *_QUICK_CHECKS,
    _MAIN_SUITE,
    *_OTHER_PLATFORMS,
    *_SLOW_SUITES,
    _NARROW_ROLES,
    *_PUBLISHED_BENCHMARKS,
    _JITTER,
    _MUTATION,
    *EVIDENCE,
]
"""The steps of a release, with the quick ones first. Within a stage, each lane runs its steps in this order."""

CAMPAIGNS = [
    *EVIDENCE,
    _JITTER,
    _ARM64,
    Step(
        "trust",
        "All campaigns in the table of docs/trust.md, which this rewrites",
        "python -m tests.tools.release_check",
        needs=("root", "go", *_DATABASES),
        by_hand=ByHand(hint='ONLY="chaos wagtail"', packages="-e .[servers,fuzz] wagtail"),
    ),
    Step(
        "sql-parser",
        "The SQL parser of the locks accepts any text, in linear time",
        "python -m tests.campaigns.sql_parser",
        by_hand=ByHand(hint="SEED=7 TEXTS=20000"),
    ),
    Step(
        "model",
        "The recipes follow random scripts in virtual time",
        "python -m tests.campaigns.engine_model",
        by_hand=ByHand(
            hint="SCENARIO=pubsub SEEDS=10000 SEED=0",
            defaults={"SEEDS": "200", "JOBS": "2"},
            templates={"SCENARIO": "{}"},
        ),
    ),
    Step(
        "mutation",
        "The tests catch small bugs in the core modules, or in changed lines",
        "python -m tests.campaigns.mutation",
        by_hand=ByHand(hint="only on Linux; MUTANTS=30 SEED=7 ONLY=locks SINCE=main", templates=_POSITIONAL_ONLY),
    ),
    Step(
        "embedded",
        "An embedded store survives random kills, restores and deletions",
        "python -m tests.campaigns.embedded",
        by_hand=ByHand(hint="KILLS=100 EVENTS=30 SEED=7"),
    ),
    Step(
        "pythons",
        "Interrupts, shutdown and gevent work on Python 3.12 to 3.15",
        "python -m tests.platforms 3.12",
        needs=("micromamba",),
        by_hand=ByHand(then=tuple(f"python -m tests.platforms {version}" for version in ("3.13", "3.14", "3.15"))),
    ),
    Step(
        "guides",
        "Every command of the guides works on containers with systemd",
        "env GUIDES_ALL=1 python -m pytest -q tests/docs/guides",
        needs=("root",),
    ),
    Step(
        "kubernetes",
        "A control plane of Kubernetes behaves as it does on etcd",
        "python -m tests.compatibility.foreign.control_plane",
        needs=("go", "micromamba"),
        by_hand=ByHand(
            then=(
                "python -m tests.compatibility.foreign.build kubernetes",
                "env TESTS_KUBERNETES=1 python -m pytest -q tests/compatibility/foreign/test_kubernetes.py",
            )
        ),
    ),
    Step(
        "stateful-set",
        "The guides for Kubernetes work on a real node",
        "python -m tests.compatibility.foreign.stateful_set",
        needs=("root", "micromamba"),
        by_hand=ByHand(hint="only on Debian 12 with cgroup v1"),
    ),
    Step(
        "compose",
        "The Compose files of the cluster and the application work on a real Docker engine",
        "python -m tests.compatibility.foreign.compose",
        needs=("root", "micromamba"),
        by_hand=ByHand(hint="only on Debian 12 with cgroup v1"),
    ),
]
"""The campaigns that ``make campaign`` can run."""
