"""The checkers of etcd's robustness suite judge kvserver: a run is a Go test, the campaign around it is Python."""
