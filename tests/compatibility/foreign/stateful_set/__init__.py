"""The StatefulSet of ``examples/deploy`` on a real node of Kubernetes."""
