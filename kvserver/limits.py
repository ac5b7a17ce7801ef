"""Every bound of the server in one place, each with the reason for its size.

A queue, buffer, retry or request without a bound is a way to lose the process; a bound nobody can find is a riddle for
its operator. Units stand last in the names. Values that an operator may change are defaults of ``kvserver.config``.
"""

from __future__ import annotations

REQUEST_BYTES_MAX = 1_572_864
"""Largest client request, 1.5 MiB: etcd's default for ``--max-request-bytes``; a Raft entry has to fit one append."""

INPUT_FILE_BYTES_MAX = 16 * 1024 * 1024
"""A settings file, template, crontab, certificate or key that a command reads: far more than any real one."""

INPUT_LARGE_FILE_BYTES_MAX = 128 * 1024 * 1024
"""A revocation list, or a file that ``kvctl template`` replaces: programs write these, and they can be long."""

INPUT_LINE_BYTES_MAX = 64 * 1024
"""A password or an answer on standard input."""

TXN_OPERATIONS_MAX = 128
"""Operations in one list of a txn: etcd's default for ``--max-txn-ops``."""

WAL_SEGMENT_BYTES = 64 * 1024 * 1024
"""Size of a preallocated WAL segment, or an eighth of the quota if that is less. A snapshot is due when the log has
grown by one segment, and by as much as the last snapshot is large."""

LOG_BOUND_BYTES_MIN = 1024 * 1024
"""The smallest WAL segment, and the least that the log may keep in memory, however small the quota."""

WAL_ZERO_AHEAD_BYTES = 256 * 1024
"""Zeros written ahead of the log's end together with a batch: a block that was written before needs no journal commit
when it is written again, which takes the median sync of 20 KB from 260 to 140 us. More makes the one batch that pays
for it slower and gains nothing."""

WAL_FRAME_BYTES_MAX = 64 * 1024 * 1024
"""Raw bytes of one WAL frame, so of one record: bounds the memory that reading a log may take. Larger batches are
split into several frames."""

ENTRIES_RECORD_BYTES_MAX = 32 * 1024 * 1024
"""Entry data of one record: more is split into several, so that with their lengths they always fit a frame."""

REQUEST_BYTES_CONFIGURABLE_MAX = 32 * 1024 * 1024
"""Largest value of ``--max-request-bytes``: one entry has to fit one record, and one message a connection's share."""

WAL_COMPRESS_BYTES_MIN = 512
"""Records below this are stored raw: compressing 300 bytes saves no disk block. At most one sector (512), because a raw
payload must never hold a whole sector of zeros; see ``kvserver.storage.segment``."""

WAL_READ_BYTES = 1024 * 1024
"""Bytes read at a time when a log is scanned."""

SNAPSHOT_CHUNK_BYTES_MAX = 64 * 1024 * 1024
"""Largest chunk of a snapshot file, and so the memory that writing or reading one may take, however large the snapshot.
Most have a quarter of a megabyte; the largest hold one value of the largest configurable request, or two million
leases."""

SNAPSHOT_SYNC_BYTES = 8 * 1024 * 1024
"""A snapshot being written is synced whenever so much is dirty, so that its flush does not delay the log's syncs."""

SNAPSHOT_PIECE_BYTES = 128 * 1024
"""What one message of Maintenance.Snapshot carries, about: far below what gRPC clients accept, and 1 ms of work."""

BACKUP_RETRY_SECONDS = 600.0
"""After a scheduled backup failed: soon enough for an hourly one, and no load on a disk that is full."""

SNAPSHOTS_KEPT = 2
"""Snapshots kept: the newest and one to fall back on."""

WIRE_MESSAGE_BYTES_MAX = REQUEST_BYTES_MAX + 512 * 1024
"""Largest gRPC message the server receives: the largest request and etcd's allowance for what gRPC adds, so that a
request slightly too large is refused by name ("request is too large"), a huge one before it is in memory."""

WIRE_STREAMS_MAX = 32_768
"""Streams open at once on one connection. An open watch costs 2.3 kB, so what one peer can make the server hold
stays near 75 MB. Not announced, as in etcd: a client that knows a limit lets further calls wait behind its watches for
ever. A stream above the limit is refused, which clients repeat or report. ``--max-concurrent-streams`` sets and
announces another one."""

WIRE_HEADER_LIST_BYTES_MAX = 64 * 1024
"""Decoded header list of one request: auth tokens are the largest thing in it. A request above it is reset."""

WIRE_HEADER_BLOCK_BYTES_MAX = 256 * 1024
"""Header block, decoded or not, that is read to its end although its request is going to be reset: skipping a part
would spoil the connection's compression table. Reading that much takes a third of a second at worst. Above it HPACK
bombs begin, and the connection ends."""

WIRE_CONTINUATIONS_MAX = 64
"""CONTINUATION frames of one header block: the largest header block has sixteen full ones; 64 leaves room for peers
that fragment, and ends a flood (CVE-2024-27316)."""

WIRE_RESET_BURST = 2000
WIRE_RESETS_PER_SECOND = 1000
"""Streams that a peer may reset, or make us reset, without our calming it down (rapid reset, CVE-2023-44487,
CVE-2025-8671). The burst lets two rounds of a connection's deadlines expire at the same moment; the rate is below what
ordinary calls cost. The attacks send tens of thousands a second."""

WIRE_SETTINGS_BURST = 100
WIRE_SETTINGS_PER_SECOND = 10
"""SETTINGS frames accepted (CVE-2019-9515): libraries send one or two; some adapt windows once a round trip."""

WIRE_PING_MIN_SECONDS = 5.0
"""Keep-alive pings may come this often while streams are open: etcd's ``--grpc-keepalive-min-time``."""

WIRE_PING_IDLE_MIN_SECONDS = 7200.0
"""Pings without an open stream may come this often: what grpc-go enforces unless told otherwise."""

WIRE_PING_STRIKES_MAX = 2
"""Pings that may come too early between two answers: grpc-go's number. The next one is answered "too_many_pings"."""

WIRE_KEEPALIVE_INTERVAL_SECONDS = 7200.0
WIRE_KEEPALIVE_TIMEOUT_SECONDS = 20.0
"""The server pings a silent connection after the interval and drops it when nothing comes back for the timeout: etcd's
``--grpc-keepalive-interval`` and ``--grpc-keepalive-timeout``."""

WIRE_HANDSHAKE_SECONDS = 10.0
"""From accepting a connection to the client's preface and SETTINGS: a silent connection holds a descriptor so long."""

WIRE_LINGER_SECONDS = 1.0
"""How long a connection that ends with a GOAWAY still reads (and drops) what comes: closing a socket with unread data
would reset it, and the peer would not learn why."""

WIRE_IDLE_FRAMES_BASE = 1000
WIRE_IDLE_FRAMES_PER_WORK = 10
"""Frames that carry no work (WINDOW_UPDATE, PRIORITY, empty DATA, unknown types, resets of closed streams, a server's
pings): a fixed number, and so many more for each stream opened and each DATA frame in either direction. Clients send
two or three window updates a message, grpc-go's server one ping a request; one-byte window games, ping floods and
empty-frame floods (CVE-2019-9511, -9512, -9518) reach the bound. One frame a second is always allowed."""

WIRE_STREAM_WINDOW_BYTES = 1024 * 1024
"""Receive window of a stream: a request of the largest size needs one WINDOW_UPDATE."""

WIRE_CONNECTION_WINDOW_BYTES = 16 * 1024 * 1024
"""Receive window of a connection: what may be under way; given back on receipt, so that no stream waits for another."""

WIRE_PARTIAL_BYTES_MAX = 64 * 1024 * 1024
"""Bytes of unfinished request messages held for one connection; the stream that would exceed it is refused."""

WIRE_QUEUED_BYTES_MAX = 128 * 1024 * 1024
"""Answers held for one connection whose peer grants no window or does not read: a few large ranges at once. Above it
further answers fail. One answer alone may be larger."""

WIRE_STALL_SECONDS = 60.0
"""A connection for which more than two high-water marks wait and whose peer takes nothing for so long is dropped: its
memory would otherwise be held for as long as the peer likes."""

WIRE_STREAM_HIGH_WATER_BYTES = 1024 * 1024
WIRE_STREAM_LOW_WATER_BYTES = 256 * 1024
"""``buffered_bytes`` of a server stream above which its producer should stop, and to which it falls before
``on_drained`` is called."""

WIRE_SOCKET_HIGH_WATER_BYTES = 256 * 1024
"""Bytes in the transport's buffer above which no more frames are made and no more requests are read."""

WIRE_PUMP_BYTES = 512 * 1024
"""Queued bytes turned into frames at one go for one connection: a large answer neither stalls the loop nor the other
streams."""

WIRE_GATHERED_BYTES_MAX = 1024
"""Reads of up to so many bytes, a call or two, are handled together with those of other connections. Larger ones have
enough for a turn of their own."""

WIRE_FLUSH_BYTES = 512 * 1024
"""Bytes written at one go for all connections together; those that are left have their turn in the loop's next pass."""

WIRE_STATUS_MESSAGE_BYTES_MAX = 4096
"""``grpc-message`` of an answer: clients refuse header lists above 8 KiB."""

WIRE_HEADER_BLOCKS_CACHED = 64
WIRE_HEADER_BLOCK_CACHED_BYTES_MAX = 1024
"""Header blocks (and request heads) remembered by a connection, and the largest remembered: a client uses a few
methods, all with small blocks."""

JSON_SCAN_BYTES_MAX = 65_536
"""How far into a body that is not JSON the gateway looks for the fault to name: some 10 ms of work."""

HTTP_FIRST_BYTES_SECONDS = 10.0
"""From accepting a connection to the bytes that tell gRPC from HTTP: a silent client holds a descriptor no longer."""

TLS_HANDSHAKE_SECONDS = 10.0
"""How long a TLS handshake may wait for the client: bad links have time for the round trips, and a silent client does
not hold a descriptor."""

TLS_REVOCATION_POLL_SECONDS = 0.5
"""How often a revocation list is checked for changes, to close the open connections of revoked certificates."""

TLS_HANDSHAKES_SLICE_SECONDS = 0.0003
"""Computing for TLS handshakes in one pass of the loop, or one step if that takes longer: a hundred clients that
connect at once are served soon, and those that are connected wait little."""

DISMISSAL_SECONDS = 1.0
"""How long a connection that is refused may still send: closing it with unread data would reset it, and its client
would not learn why."""

HTTP_HEAD_SECONDS = 10.0
"""From the first byte of an HTTP request's head to its last: ends slow-header attacks; an idle connection may stay."""

HTTP_BODY_PAUSE_SECONDS = 30.0
"""Longest pause within the body of a unary HTTP request: slow links have time, stalled ones do not hold a buffer."""

HTTP_HEAD_BYTES_MAX = 65_536
"""Request line and headers of an HTTP request: the same 64 KiB as a gRPC header list."""

GRPC_OVERHEAD_BYTES = 524_288
"""What a message may exceed ``--max-request-bytes`` by before it is refused unread: etcd's number."""

HTTP_HEADS_CACHED = 1024
HTTP_HEAD_CACHED_BYTES_MAX = 1024
"""Parsed request heads remembered, and the largest remembered: a client repeats its head but for Content-Length."""

ACCEPT_BATCH = 64
"""Connections accepted at one go: a burst is taken quickly, and the loop turns in between."""

ACCEPT_BATCH_TLS = 16
"""The same on an encrypted port, where each costs a tenth of a millisecond before its handshake begins."""

ACCEPT_PAUSE_SECONDS = 0.5
"""Rest after accepting failed for want of descriptors or memory; trying at once would spin."""

DESCRIPTORS_RESERVED = 150
"""File descriptors that client connections leave to the log, snapshots and peers: etcd's number."""

WINDOWS_SOCKETS_MAX = 512
"""Sockets of a server on Windows, the reserved ones included: Python's ``select`` takes no more there."""

REFUSED_CONNECTION_LOGS_PER_SECOND = 10
"""Log lines about connections that were no client's; a scanner must not fill the disk."""

MEMORY_BASE_BYTES = 64 * 1024 * 1024
"""The part of the memory budget that the interpreter, its modules and the connections take."""

MEMORY_BUDGET_BYTES_MIN = 80 * 1024 * 1024
"""The smallest memory budget: it leaves the store about 6 MiB."""

MEMORY_STORE_SHARE = 0.4
"""The store's share of the rest. A member that receives a snapshot briefly holds two stores, and the log needs some."""

MEMORY_KEY_BYTES = 200
"""Estimated overhead of a live key, and again of a key that has a history."""

MEMORY_VERSION_BYTES = 64
"""Estimated overhead of an old version or a tombstone."""

MEMORY_LEASE_BYTES = 500
"""Estimated memory of a lease."""

QUOTA_LEASE_BYTES = 64
"""What a lease counts toward the quota under ``--space-policy=auto``."""

SPACE_PRESSURE_SHARE = 0.7
SPACE_RELIEVED_SHARE = 0.5
"""Above the first share of the budget the oldest history is compacted, down to the second."""

SPACE_GROWTH_SHARE = 0.9
SPACE_RESUME_SHARE = 0.88
"""Live data may grow to the first share of the budget; the rest is the reserve. Growth resumes below the second."""

SPACE_ALARM_QUIET_SECONDS = 2.0
"""The self-clearing alarm stays for this long after the last rejected write."""

SPACE_WAITING_MAX = 10_000
"""Writes that wait for compaction to make room; more than that is "too many requests"."""

RESERVE_SMALL_BYTES = 4096
"""Key and value of a small write, which may use the reserve if it is leased or an update."""

RESERVE_LEASE_BYTES_MIN = 16 * 1024
RESERVE_LEASE_BYTES_MAX = 1024 * 1024
"""Bounds of what a lease may hold for a new key on it to use the reserve; between them, a sixteenth of it."""

RESERVE_LEASE_TTL_SECONDS = 300
RESERVE_LONG_LEASE_SHARE = 0.95
"""Leases with a longer TTL are granted only up to this share of the budget, which leaves the rest to sessions."""

PENDING_PROPOSALS_MAX = 100_000
"""Writes that wait for the disk: about a second's worth at full speed; more than that is "too many requests"."""

FORWARDED_MAX = 4096
"""Requests of one member that wait for the leader on another one, or for an election: some tens of milliseconds of
work for a leader, and what a member without one collects before it says "too many requests"."""

READ_RETRY_TICKS = 5
"""A question for the read index that is not answered after so many heartbeat intervals is asked again: half a second
by default, as etcd does."""

APPLY_LAG_ENTRIES_MAX = 5000
"""Committed entries that wait to be applied; beyond it a member takes no more proposals: etcd's number."""

APPLY_KEYS_AT_ONCE = 250
"""Keys that one entry may touch in one go, up to 2 ms; an entry that touches more is applied in slices."""

APPLY_ENTRIES_AT_ONCE = 1000
"""Entries that are applied in one turn, up to 4 ms. With fewer, a thousand clients that write cost more a request."""

APPLY_OPERATIONS_AT_ONCE = 400
"""Operations of long txns, and keys of deletes, after which a turn applies no more: 2 to 4 ms."""

TXN_OPERATIONS_FEW = 8
"""A txn of so many costs about as much as other entries."""

TXN_BYTES_AT_ONCE = 8192
"""A txn up to this size is taken apart and checked in one go, up to 2 ms, however many operations it has."""

TXN_BYTES_COUNTED_MAX = 65_536
"""A larger one is taken apart and checked on a thread, however few operations it has."""

PENDING_READS_MAX = 100_000
"""Reads that wait for the leader to be confirmed: as many as writes; more than that is "too many requests"."""

PENDING_JOBS_MAX = 10_000
"""Long reads (large ranges, hashes) that wait for their turn: seconds of work; more is "too many requests"."""

JOBS_AT_ONCE = 8
"""Long work that takes turns: each holds what it has found so far, and a short one still overtakes a long one."""

LEASE_REVOKES_PER_SECOND = 1000
"""Expired leases that the leader revokes: after a pause of all clients the storm of deletes leaves room for others."""

SNAPSHOT_CATCHUP_ENTRIES = 5000
"""Applied entries kept in memory for members that lag: etcd's number; one that lags more is sent a snapshot."""

SNAPSHOT_SMALL_BYTES = 1_048_576
"""A snapshot is due after ``--snapshot-count`` entries, and when the log grew by as much as the last snapshot is
large, less this much: writing snapshots then costs at most about as much as writing the log, and small ones are never
put off."""

SNAPSHOT_STATE_SHARE = 4
"""The log also has to grow by this part of the state, however well the snapshot was compressed: making one takes time
for every key. Without this, filling a store ten times as large would take much more than ten times as long."""

INLINE_WRITE_SECONDS_MAX = 0.001
"""The loop waits for the disk only while writes take less than this on average: requests must not wait for a slow
disk."""

INLINE_WRITE_BYTES_MAX = 64 * 1024
"""Larger writes are compressed and written beside the loop."""

INLINE_WRITE_WEIGHT = 1 / 16
"""Weight of the newest write in that average: one slow one changes little, a disk that became slow shows at once."""

WORK_SLICE_SECONDS = 0.001
"""Time that long work (compaction, large reads, hashes) takes of the loop before requests get their turn again."""

JSON_SLICE_BYTES = 16_384
"""A message above this is parsed and written as JSON in slices of this size: some 200 small keys with their values."""

JSON_WHOLE_BYTES_MAX = 131_072
JSON_WHOLE_FIELDS_MAX = 16
"""A message of a few large values is written at one go up to this size: keys take the time, and bytes hardly any."""

JSON_SLICE_SECONDS_MIN = 0.0002
JSON_SLICE_SECONDS_MAX = 0.002
"""Time that the slices of one message take of the loop before others get their turn: the more, the busier it is."""

HTTP_WRITE_BYTES = 262_144
"""Bytes of a large HTTP answer that are put together, encrypted and written at one go."""

JSON_LIST_ITEMS_MAX = 10_000
"""Elements of one list in a JSON request: far above every list the protocol allows, and some 10 ms of work."""

WATCHERS_PER_STREAM_MAX = 100_000
"""Watchers on one watch stream, about 400 bytes each: ten times what one client library was seen to hold; a client that
creates them in a loop is refused before it costs more than some tens of megabytes."""

HTTP_DRAIN_BYTES_MAX = 64 * 1024 * 1024
"""A body too large is read to its end, and dropped, up to this size, since a client that is still sending does not read
the refusal; beyond it the connection is closed."""

RAFT_MESSAGE_BYTES_MAX = 1024 * 1024
"""Entry data of one append message: a slow link can still carry a heartbeat within an election timeout behind it."""

RAFT_INFLIGHT_MESSAGES_MAX = 512
RAFT_INFLIGHT_BYTES_MAX = 64 * 1024 * 1024
"""Appends sent to one follower and not yet answered: enough to fill a long link with small messages, and a stop for
large ones long before memory runs out."""

RAFT_COMMITTED_ENTRIES_MAX = 4096
RAFT_COMMITTED_BYTES_MAX = 8 * 1024 * 1024
"""Committed entries handed out at once: what can be applied without holding the loop for longer than 50 ms."""

RAFT_UNCOMMITTED_BYTES_MAX = 256 * 1024 * 1024
"""Proposed and not yet committed: without a bound a leader cut off from its quorum collects proposals until it dies."""

STATE_RETRY_TICKS = 10
"""When a member did not take the state that it was sent, it is sent another one after so long."""

RAFT_KEPT_BYTES_MAX = 256 * 1024 * 1024
"""Data of applied entries that stay in memory for members that lag, however few entries that are: with the largest
values --snapshot-catchup-entries alone would be gigabytes. Also at most the quota, and 1/16 of the memory budget."""

RAFT_CATCHUP_BYTES_MAX = 512 * 1024 * 1024
"""Memory for entries that a member lacks which is being sent the state: enough for a minute of heavy writing. One that
takes longer starts over with a newer state. Also at most 8 times the quota, and 1/8 of the memory budget."""

RAFT_PENDING_READS_MAX = 4096
"""Read requests of all members that wait for the leader to confirm its leadership; a member batches its clients' reads
into one request, so this is far more than members times retries."""

PEER_FRAME_BYTES_MAX = 64 * 1024 * 1024
"""Largest frame between members: an entry of the largest configurable request, or a chunk of a snapshot, with room."""

PEER_ENCODED_KEPT_BYTES_MAX = 4 * 1024 * 1024
"""Encoded entries remembered for the next follower: above the size of nearly all messages (1 MiB)."""

PEER_QUEUED_BYTES_MAX = RAFT_INFLIGHT_BYTES_MAX + 64 * 1024 * 1024
"""Bytes that wait for one member to read: all that Raft may have in flight, and as much for requests passed on. More is
dropped, and Raft told so."""

PEER_BUFFER_BYTES_MAX = PEER_FRAME_BYTES_MAX + 1024 * 1024
"""What a connection that carries a snapshot may hold: one frame and the beginning of the next."""

PEER_CONNECTIONS_MAX = 1000
"""Requests under way on the peer port, whoever makes them: two for each member, and tools that look."""

PEER_PAGE_BYTES_MAX = 1024 * 1024
"""A page of the peer port: the list of a thousand members."""

PEER_STRANGERS_MAX = 8
"""Members connected to that the membership does not name yet: more are never added at once."""

PEER_REFUSALS_NOTED = 1000
"""Refusals remembered so that each is logged once."""

WALL_CLOCK_SECONDS_MIN, WALL_CLOCK_SECONDS_MAX = 1_735_689_600, 7_258_118_400
"""The years 2025 and 2200. A clock outside them is not set, so bootstrapping and restoring wait for it."""

RESTORE_BUMP_REVISIONS = 1_000_000_000
"""What a restore adds to a revision that is ahead of the clock: more than was written since any useful backup."""

RESTORE_RETRY_SECONDS = 0.5
"""How often a restored member checks whether its clock has been set."""

JOIN_TOKEN_FOUNDING_SECONDS = 86_400
"""How long a new token may found a cluster. Afterwards the loss of all disks is told, and no empty cluster begins."""

JOIN_CONNECT_SECONDS = 2.0
"""How long a machine that looks for its cluster waits for a connection, and again for its answer, in each round."""

JOIN_REQUEST_SECONDS = 30.0
"""How long a request to join, or a command about tokens and certificates, may take: several writes and an election."""

JOIN_PAUSE_SECONDS_MIN, JOIN_PAUSE_SECONDS_MAX = 0.03, 1.0
"""The pause between those rounds, which grows while nothing changes."""

JOIN_CONNECTIONS_MAX = 100
"""Connections of joining machines that are served at a time; more are closed, and their machines ask again."""

JOIN_UPKEEP_SECONDS = 0.5
"""How often a member looks whether its certificates, revocation lists and keys are current."""

JOIN_CLONE_CHECK_SECONDS = 10.0
"""How often the only member of a cluster looks for a clone of itself."""

JOIN_RENEWAL_PAUSE_SECONDS = 3600.0
"""The pause after a renewal that did not help, since clocks differ: the cluster lists each certificate for good."""

PEER_DIAL_SECONDS = 5.0
"""From dialling a member to its answer: five round trips of a bad link."""

PEER_DIAL_HURRIED_SECONDS = 0.2
"""What is left to a dial once the other member has shown itself: a few round trips, if it is on its way there."""

PEER_REDIAL_SECONDS_MIN, PEER_REDIAL_SECONDS_MAX = 0.05, 1.0
"""Pause between two attempts to reach a member, doubled each time: one that comes back is found within an election
timeout, and by its own dialling at once."""

PEER_REFUSED_SECONDS = 5.0
"""Pause after a member refused the connection: only an operator can change that."""

PEER_PING_SECONDS = 1.0
PEER_PINGS_LOST_MAX = 5
"""A connection is given up when so many pings in a row were not answered: a broken path that nobody closed must not
swallow messages for the minutes that TCP takes, a member that stands still for a moment may keep its connections."""

FOUNDING_SECONDS_MAX = 1.0
"""How long a member of a new cluster looks for others that run already: they answer at once, or are not there yet."""

JOINING_SECONDS_MAX = 10.0
"""How long a member that joins looks for the running cluster, which it cannot do without."""

WAITING_NEWS_SECONDS = 5.0
"""How often a member that starts says that it still waits for the others: longer than an election takes."""

CORRUPTION_ATTEMPTS_MAX = 5
CORRUPTION_RETRY_SECONDS = 1.0
"""Members that differ are compared again so often while others that could tell who is right do not answer."""

JOINING_LAG_SECONDS = 2.0
"""How long a running member may take to hear that another one was added."""

DEVELOPMENT_STOP_SECONDS = 10.0
"""How long the members of ``kvserver cluster`` may take to stop before they are killed."""

STUCK_ELECTION_TIMEOUTS = 3
"""A leader hands over when one write of its log takes longer than so many election timeouts: more than a busy disk
takes, and less than clients wait."""

REMOVED_ELECTION_TIMEOUTS = 5
"""A removed member ends when another one says so, or after so many election timeouts: time for those that missed the
news to ask it for its vote, which tells them."""

ASKED_LATELY_TICKS = 2
"""A member that passed on a client's request within so many ticks is told of commits at once."""

PEER_NEWS_SECONDS = 0.002
"""How long news of a commit may wait for entries to go along with: a client that writes one thing after the other has
sent its next request by then."""

PEER_SNAPSHOT_PAUSE_SECONDS = 60.0
"""Longest time that a snapshot on its way may stand still: the receiver syncs what it has got from time to time."""

SHUTDOWN_GRACE_SECONDS = 2.0
"""How long running calls may go on after a stop was asked for; streams never end by themselves."""

SHUTDOWN_LINGER_SECONDS = 0.5
"""How long a server that stops keeps a connection on which nothing is under way. A request may be on its way, or the
last answer unread: closing would lose either, and the client could not know whether its write was made."""

SHUTDOWN_POLL_SECONDS = 0.01
"""How often a server that stops looks whether its clients have left."""

GC_YOUNG_OBJECTS = 50_000
"""Container objects made before the collector looks at the young ones: a batch of requests makes thousands and frees
them by reference counting."""

GC_YOUNG_OBJECTS_AT_START = 1_000_000
"""The same while the program and its data are loaded: nothing of that is garbage."""

MVCC_SLICE_RECORDS = 256
"""Records that one slice of long work in the store reads (large ranges, sorting, restoring): up to a millisecond."""

ANSWER_PART_BYTES = 512 * 1024
"""A larger answer is not copied to one piece: it goes to its connection in parts of about this size."""

MVCC_COMPACTION_SLICE_RECORDS = 128
"""Records that one slice of compaction looks at: about a millisecond."""

MVCC_HASH_SLICE_RECORDS = 256
"""Records that one slice of hash_kv reads: 3 to 6 ms."""

MVCC_SNAPSHOT_BLOCK_BYTES = 256 * 1024
"""Record bytes of one chunk of a snapshot, and so of one step of taking it: 1 to 2 ms."""

WATCH_STEP_COST = 300
"""What one step of announcing or of catching up may cost, in the units of ``mvcc.events.Budget``: about a third of a
millisecond."""

WATCH_FLUSH_MATCHES_MAX = 1000
"""Changes, and pairs of a change and a group that watches it, of one flush; the next announces later revisions."""

WATCH_SYNC_MATCHES = 10_000
"""Records, and pairs of a record and a group that watches it, that watchers catch up with together before others have
their turn; each counts once more for every KiB of the record."""

WATCH_RESPONSE_BYTES_MAX = 512 * 1024
"""Events of one answer to a watcher, if they are of several revisions: to join them does not hold the loop, and gRPC
clients accept 4 MiB unless told otherwise. A revision is split only for watchers that ask for fragments."""

WATCH_SYNC_WATCHERS = 2048
"""Unsynced watchers that catch up together: the log is read once for all of them."""

WATCH_REMEMBERED_KEYS = 4096
"""Keys whose watched ranges are remembered, so that a hot key is looked up once."""

LEASE_LIST_SLICE = 500
"""Leases that are sorted or listed in one step: half a millisecond."""

LEASE_GRACE_SECONDS = 60
"""After a restart or an election, the holder of a lease has at least this long to renew it, or its full TTL if that is
shorter. Only a lease that is not renewed under the next leader either can be checkpointed with less."""

LEASE_CHECKPOINT_FIRST_SHARE = 0.4
LEASE_CHECKPOINT_NEXT_SHARE = 0.1
LEASE_CHECKPOINT_SECONDS = 300.0
"""A lease is checkpointed when this share of its TTL has passed without renewal, then for each further share of what
is left, and at least this often (etcd's interval). Clients renew after a third of the TTL."""

LEASE_CHECKPOINTS_AT_SHUTDOWN_MAX = 50_000
"""Leases that a stopping leader checkpoints, the oldest first: 50 ms of work. The others keep their last checkpoint."""

LEASE_RENEWALS_CACHED = 16_384
"""Leases whose renewals are remembered as bytes: a few hundred bytes each. With more of them in use each is encoded."""

LEASE_TTL_MAX_SECONDS = 9_000_000_000
"""Longest lease, as the protocol has it."""

RAFT_LOG_SLACK_ENTRIES = 256
RAFT_LOG_SLACK_BYTES = 256 * 1024
"""Applied entries that may stay in memory beyond those wanted, so that they are dropped in batches."""

THREAD_SWITCH_SECONDS = 0.00005
"""How long a running thread may keep the interpreter while another waits for it; Python's default is 100 times that."""

AWAKE_SECONDS = 0.00006
"""How long the loop looks for the next request of a quick client before it sleeps: such a client needs 10 to 40 us."""

AWAKE_GAP_SECONDS = 0.0002
"""A client that sends its next request this soon after an answer counts as quick, the waking of the loop included."""

AWAKE_CREDIT_MAX = 8
"""Quick requests after which the loop also stays awake once or twice in vain."""

LEARNERS_MAX = 1
"""Learners at a time, as in etcd: each costs the leader as much as a voter, and adds nothing until it is promoted."""

LEARNER_READY_FRACTION = 0.9
"""How much of the leader's log a learner needs to be promoted: one that lags would slow down or stop the quorum."""

HEALING_LOOK_SECONDS = 0.25
"""How often the leader of a self-healing cluster looks at its members."""

HEALING_LAPSE_SECONDS = 2.0
"""A member counts as silent, or as lagging, after this long; after an election timeout if that is longer."""

HEALING_NAMESAKE_SECONDS = 10.0
"""How long a member must have been silent before an empty machine with its name or address is admitted."""

HEALING_WELL_SECONDS = 10.0
"""How long a spare must have kept up before it may vote: one that fails again and again is no replacement."""

HEALING_FORGET_SECONDS = 300.0
"""A silent spare stays at least this long, however short ``--replace-after`` is: it may be starting."""

HEALING_WINDOW_SECONDS = 3600.0
"""Within this time spares replace at most a minority of the voters: more points to the network, not to machines."""

HEALING_LOSS_SECONDS = 10.0
"""How long a member is without a leader before it says that the majority is lost."""

HEALING_VOTERS_MAX = 9
"""The most voters that a resize takes: every write waits for a majority of them."""

HEALING_SPARES_MAX = 8
"""Spares at a time: the leader sends every write to each."""

USERS_WAIT_SECONDS = 3.0
"""How long a change of users waits for the members to agree on their version, which takes less than a second after a
cluster was founded. Shorter than the 5 s that clients wait, so that they learn the reason."""

TOKENS_MAX = 100_000
"""Tokens of users that are kept, some 200 bytes each; beyond that those go first that were used least lately."""

TOKENS_A_ENTRY_MAX = 4096
"""Tokens whose use one entry of the log tells: 150 KB, which one append takes."""

CALLERS_KNOWN_MAX = 20_000
"""Tokens whose user need not be looked for at every call; beyond that all are looked for again once."""

PASSWORDS_WAITING_MAX = 1000
"""Passwords that wait to be hashed or compared, by two threads that do some 25 a second: a login that would wait longer
than clients do is refused."""

PASSWORDS_WRONG_FREE = 5
"""Wrong passwords in a row that cost a client nothing: people mistype."""

PASSWORD_PAUSE_MAX_SECONDS = 5.0
"""The longest pause between two guesses of a client at a user's password: some 17,000 a day."""

PASSWORD_GUESSERS_MAX = 10_000
"""Clients and users whose wrong passwords are counted; the oldest are forgotten first."""

PASSWORDS_KNOWN_MAX = 1000
"""Users whose password is known to be right without comparing it again."""

SLOW_REQUEST_SECONDS = 0.3
"""A request that takes longer is logged: etcd's default."""

SIGHTINGS_MAX = 240_000
"""Seconds with writes whose revision a member remembers, in 5 MB; then the oldest quarter is thinned to one per hour,
and two days stay exact."""

SIGHTING_SECONDS_MAX = 0.5
"""A revision that the leader took longer to confirm is not noted with a time: it may no longer be the newest."""

LOCATED_REVISIONS_MAX = 1000
"""Revisions whose times one call may ask for."""
