"""Selects the tests and the server."""

import pytest

from servers import SERVERS, SOAK


def pytest_addoption(parser):
    parser.addoption("--server", choices=SERVERS, default="taffrail", help="the server for the client tests")
    parser.addoption("--disk-faults", action="store_true", help="also run the tests that mount file systems as root")


def pytest_runtest_setup(item):
    if item.get_closest_marker("soak") and not SOAK:
        pytest.skip("set TEST_SCALE=soak to run it")
    if item.get_closest_marker("disk_faults") and not item.config.getoption("disk_faults"):
        pytest.skip("run `.ci/soak disk_faults`")


@pytest.fixture(scope="session")
def server(request):
    """The class of the cluster under test."""
    return SERVERS[request.config.getoption("server")]
