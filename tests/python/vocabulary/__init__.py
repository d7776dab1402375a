"""Finds what a released version would not know in stored data. It shares no code with the broker.

`format_N.toml` is what a release knows, `reader` applies that to bytes, and `stores` walks directories, buckets and etcd."""

#: The format that a broker keeps until `vela upgrade`.
RELEASED_FORMAT = 9
