"""A topic and its consumer groups, through deploys that change shards, batches, kinds and retention.

- Conservation: each group handles or dead-letters each message, unless it is counted as lost or a seek skips it.
- No false alarm: no handled message is reported as lost, and a healthy fleet has no problems.
- Order and time: a key's messages are first handled in order, and no retry begins before it is due.
- Effects: a call that outlives its timeout overwrites no later message of its key, unless the group may give up on it.
- Isolation: a message with a working handler arrives within a bounded time, whatever other keys do, and
  however long their backlogs are. Most scripts lower a shard's limit, so that it parks keys.
- Kinds: a kind is not ignored while a member declares it, and uses no attempt at a member that does not.
- Batches: only a message that fails alone uses an attempt. A crash does not end batching.
- Crashes: a message that kills its process is dead-lettered, and takes no other message with it.
- Steering: a paused group begins nothing, and with ``max_tries=None`` only a skip dead-letters a message.
- Ownership: a member that has lost its shard stores no offset and no dead letter.
- Retention: only a declared limit deletes an unhandled message. Without one, every acknowledged publish reaches every
  group, even if the topic fills up (:mod:`.small_topic`).
- Convergence: after a deploy, its shards and limits apply.
"""
