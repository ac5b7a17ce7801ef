"""Self-healing: the leader admits, promotes and replaces members."""
