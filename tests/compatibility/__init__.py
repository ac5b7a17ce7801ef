"""Tests against other software: etcd's responses, other clients and tools, and earlier releases of this project."""
