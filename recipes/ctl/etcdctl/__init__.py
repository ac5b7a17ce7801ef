"""The commands that etcdctl and etcdutl have too, one module each."""
