"""The programs that write the fixtures in tests/data, and the checks of what those fixtures hold."""
