"""Consumer groups: shards, committed offsets and dead letters."""
