"""Worker pools: a queue with progress reports and results."""
