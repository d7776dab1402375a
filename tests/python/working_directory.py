"""Moves pytest into the working directory that tests/isolation/run has made. A plugin, which pytest.ini loads for all suites."""

import os

import pytest


def pytest_configure() -> None:
    if "TEST_WORKING_DIRECTORY" not in os.environ:
        raise pytest.UsageError("these tests would see your files and variables: start them with tests/python/run or scripts/test")


def pytest_collection_finish() -> None:
    """No earlier: --ignore-glob is resolved during the collection, against the current directory."""
    os.chdir(os.environ["TEST_WORKING_DIRECTORY"])
