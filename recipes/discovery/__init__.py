"""Service discovery: registration, health checks, a live view of instances, and client-side load balancing."""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
