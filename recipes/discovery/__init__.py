"""Service discovery: registration, health checks, a live view of instances, and client-side load balancing."""

from recipes._base.moved_modules import forward_moved

__getattr__ = forward_moved(__name__)
