"""The check of `scripts/overload growth`: nothing that a client can create grows beyond the memory limit."""
