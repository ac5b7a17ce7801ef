"""The blocking counterpart of :mod:`recipes.service.lazy_types`. It delays the import of these types."""

from recipes.discovery.load_balancing import Strategy
from recipes.discovery.outlier_ejection import Ejection
from recipes.sync.config.hot_config import HotConfig
from recipes.sync.discovery.discovery import Discovery

__all__ = ["Discovery", "Ejection", "HotConfig", "Strategy"]
