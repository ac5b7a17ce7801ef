"""A fleet of idle services on one member: what it costs, and how quickly it starts and recovers."""
