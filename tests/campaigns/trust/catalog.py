"""All that a release requires, sized for two cores, and the campaigns that ``make campaign`` offers."""

from __future__ import annotations

from tests.campaigns.trust.step import EVERYTHING, PRODUCT, Lane, Step

_DATABASES = ("postgres", "mariadbd", "mariadb")
_NETWORK = ("root", "unshare", "nsenter", "ip", "nft", "vde_switch", "wirefilter", "haproxy")
_BROWSER = ("chromium", "chromedriver")
_OTHER_CLIENTS = ("go", "curl", "h2load", "wrk", "node", "npm", "php", "dig")
_DAEMONS = ("systemctl", "systemd-resolved", "nginx", "pgbouncer", "dnsmasq", "prometheus", "promtool")
_LONG_SUITES = ("history", "strace", *_DATABASES, *_NETWORK, *_BROWSER, *_OTHER_CLIENTS, *_DAEMONS)

_WITH_SAMPLES = (*PRODUCT, "examples", "README.md")

_OLD_PACKAGES = (
    "earlier releases need protobuf 6",
    "the counts include the calls within dependencies",
    "pydantic 2.9 does not accept",
    "this version of pydantic-settings",
    "this exporter mislabels",
    "with this Tornado, a handshake gets 501",
)

_MAIN_SUITE = Step("test", "Python 3.11 on Debian 12, x86-64: the main suite", "make test", inputs=EVERYTHING)

_QUICK_CHECKS = [
    Step("lint", "Style, types and import contracts", "make lint", inputs=EVERYTHING, prints_result=False),
    Step("docs", "The manual builds, and its search works", "make test-search", needs=_BROWSER, inputs=EVERYTHING),
    Step(
        "wheel",
        "A wheel installs and runs",
        "python -m tests.platforms.installation wheel",
        needs=("commit",),
        inputs=_WITH_SAMPLES,
    ),
    Step(
        "git-url",
        "A git URL installs and runs",
        "python -m tests.platforms.installation git",
        needs=("commit",),
        inputs=_WITH_SAMPLES,
    ),
    Step("demo", "The tour runs", "make demo", inputs=_WITH_SAMPLES, prints_result=False),
    Step(
        "call-counts",
        "Common operations cost at most 5 % more calls than in the last release",
        "make bench NAME=calls",
        needs=("history",),
        prints_result=False,
    ),
]

_OTHER_PLATFORMS = [
    *(
        Step(
            f"python-{version}",
            f"Python {version}: the main suite",
            f"python -m tests.platforms {version} --make-test",
            needs=("micromamba",),
        )
        for version in ("3.12", "3.13", "3.14")
    ),
    Step(
        "python-3.15",
        "Python 3.15: the quick tests of the recipes, the client, HTTP/2 and storage",
        "python -m tests.platforms newest --short",
        needs=("micromamba",),
    ),
    Step(
        "oldest",
        "The oldest allowed dependencies: the main suite, and a few tests with each later protobuf",
        "make test-minimum",
        expected_skips=_OLD_PACKAGES,
    ),
    Step(
        "oldest-short",
        "The oldest allowed dependencies: the slow tests of the integrations",
        "python -m tests.platforms oldest --short",
        expected_skips=_OLD_PACKAGES,
    ),
    Step(
        "arm64",
        "Linux on 64-bit ARM, emulated by qemu",
        "python -m tests.platforms.arm64",
        needs=("micromamba", "qemu-aarch64-static"),
    ),
    Step(
        "windows",
        "[Windows](#windows), under Wine: a few tests",
        "python -m tests.platforms windows --short",
        needs=("micromamba", "wine", "x86_64-w64-mingw32-ld"),
        expected_skips=("Windows ", "needs Linux for ", "cannot create a PID namespace"),
    ),
]

_SLOW_SUITES = [
    Step(
        "test-slow",
        "Python 3.11: the slow suite, with the recipes on etcd 3.7.4, and some of them on 3.5.1",
        "make test-slow",
        needs=_LONG_SUITES,
        expected_skips=("make test-search$",),
    ),
    Step("test-release", "Python 3.11: the release suite", "make test-release", needs=_LONG_SUITES),
]

_JITTER = Step(
    "jitter", "The recipes' tests pass with delays and stalls", "python -m tests.campaigns.jitter --seeds 10"
)

_MUTATION = Step(
    "changed-lines",
    "The tests catch 90 % of small bugs in the lines that have changed since the last release",
    "python -m tests.campaigns.mutation --since release --mutants 100",
    needs=("history", *_DATABASES),
    timeout_seconds=1800,
)

_NARROW_ROLES = Step("narrow-roles", "The recipes touch only the keys that their roles grant", "make test-narrow-roles")

PLATFORMS = [_MAIN_SUITE, *_SLOW_SUITES, *_OTHER_PLATFORMS]
"""The rows of the table in ``docs/versions.md``."""

_BENCHMARKS = [
    Step(f"bench-{name}", "Figures for the README", f"{command} --rounds 3 --write", needs=needs, prints_result=False)
    for name, command, needs in [
        ("puts", "python -m tests.bench --members 3 --only 'range 100x1,every member 100x1'", ("go", "h2load")),
        ("cluster", "python -m tests.bench.cluster", ("go",)),
        ("peers", "python -m tests.bench.peers", ("history", "redis-server")),
        ("coordination", "python -m tests.bench.coordination", ("redis-server", "nats-server", "java", "zookeeper")),
    ]
]

CAMPAIGNS = [
    Step(
        "robustness",
        "Reads and writes are linearizable, and watches miss nothing",
        "python -m tests.compatibility.foreign.robustness --runs 26 --jobs 1 --folder build/trust/robustness",
        Lane.BUSY,
        needs=("go",),
    ),
    Step(
        "kills",
        "An acknowledged write survives `kill -9`",
        "python -m tests.campaigns.faults --rounds 10 --seed 7",
        Lane.BUSY,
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
    ),
    Step(
        "raft",
        "Raft stays safe when messages, writes and crashes are reordered",
        "python -m tests.campaigns.raft_explorer --seconds 1200",
        Lane.SIMULATED,
    ),
    Step(
        "replicas",
        "Replicas that apply one log by different paths agree",
        "python -m tests.campaigns.replicas --seed 7",
        Lane.SIMULATED,
    ),
    Step(
        "sim",
        "A cluster survives power losses, disk faults and clock skew",
        "python -m tests.campaigns.sim --seeds 100 --processes 1",
        Lane.SIMULATED,
    ),
    Step(
        "sim-mutants",
        "The cluster simulation detects bugs",
        "python -m tests.campaigns.sim --mutants",
        Lane.SIMULATED,
    ),
    Step(
        "forming",
        "Bootstrap and member replacement cause no split brain",
        "python -m tests.campaigns.sim.forming --seeds 5000",
        Lane.SIMULATED,
    ),
    Step(
        "forming-mutants",
        "The bootstrap simulation detects bugs",
        "python -m tests.campaigns.sim.forming --mutants",
        Lane.SIMULATED,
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
    ),
    Step(
        "chaos",
        "The recipes keep their guarantees under faults",
        "python -m tests.campaigns.chaos --seconds 300 --seed 7 --tokens simple",
        Lane.BUSY,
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
    Step("as-user", "The recipes' tests pass for a user whose simple or JWT tokens expire", "make test-as-user"),
    Step(
        "network",
        "The recipes recover from network faults within seconds",
        "python -m tests.campaigns.network --page tests/campaigns/network/RESULTS.md",
        Lane.ALONE,
        needs=_NETWORK,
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
    ),
    Step(
        "storage-soak",
        "Storage needs no operator",
        "python -m tests.campaigns.storage_soak --budget-mib 4 --times 50 --seed 7",
        Lane.BUSY,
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
    Step(
        "growth",
        "With ten times the data, no operation's cost grows beyond its stated limit",
        "python -m tests.bench.growth",
        Lane.SIMULATED,
    ),
    Step(
        "soak",
        "Under lasting faults, an application loses no work and its memory stays level",
        "python -m tests.campaigns.soak --seconds 600 --seed 7",
        Lane.WAITING,
    ),
    Step(
        "frameworks",
        "Under application servers, nothing runs twice",
        "python -m tests.campaigns.frameworks",
        Lane.WAITING,
        needs=("faketime",),
    ),
    Step(
        "outbox",
        "Every committed event takes effect once, in its key's order",
        "python -m tests.campaigns.outbox --seconds 60 --seed 7",
        Lane.WAITING,
        needs=("go", *_DATABASES),
    ),
    Step(
        "outbox-planted",
        "The outbox campaign detects bugs",
        "python -m tests.campaigns.outbox --planted --seed 7",
        Lane.BUSY,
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
    *_BENCHMARKS,
    *_SLOW_SUITES,
    _JITTER,
    _NARROW_ROLES,
    _MUTATION,
    *CAMPAIGNS,
]
"""The steps of a release, with the quick ones first. Each lane runs its steps in this order."""

CAMPAIGN_TARGETS = (
    "trust",
    "chaos",
    "network",
    "model",
    "mutation",
    "jitter",
    "sim",
    "raft",
    "fuzz",
    "embedded",
    "robustness",
    "soak",
    "storage-soak",
    "ageing",
    "calls",
    "frameworks",
    "outbox",
    "wagtail",
    "pythons",
    "arm64",
    "guides",
    "kubernetes",
    "stateful-set",
    "compose",
)
"""``make campaign`` runs these through the target ``test-NAME``, which takes variables such as ``SEED``."""
