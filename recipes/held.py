"""The documented home of :class:`Held`, which everything that is held has for a base."""

from recipes._parts.holding import Held as Held
