from tests.recipes.ctl.inventory.certificate_cluster import certificate_server, secured

__all__ = ["certificate_server", "secured"]
