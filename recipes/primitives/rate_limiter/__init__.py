"""A cluster-wide rate limit, enforced by a token bucket in each process."""
