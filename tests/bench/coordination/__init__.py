"""Discovery, locks, elections, pub/sub and hot reload beside ZooKeeper, NATS JetStream and Redis Streams."""
