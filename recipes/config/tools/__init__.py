"""What only ``kvctl`` and the console need of a configuration."""
