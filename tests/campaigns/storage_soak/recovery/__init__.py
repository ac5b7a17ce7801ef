"""The recovery soak: each cause fills the store or the disk, goes away, and the cluster has to recover."""
