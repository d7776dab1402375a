"""Clients, loads, faults and assertions that several test files share."""
