"""The five recipes on kvserver and on etcd: on one member, and through the leader and a follower of three."""
