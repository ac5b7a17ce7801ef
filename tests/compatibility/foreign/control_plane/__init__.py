"""A whole control plane of Kubernetes, on kvserver and on genuine etcd."""
