"""A fleet of idle services: what it costs, and how it recovers from failures of its servers."""
