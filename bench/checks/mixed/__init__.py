"""`scripts/overload mixed`: whole installations, drawn from seeds, against brokers with a memory limit."""
