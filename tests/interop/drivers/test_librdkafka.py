"""librdkafka's own tests: a subset by default, and all of them with TEST_SCALE=soak."""

import pytest

from librdkafka import SHORT, run_suite
from servers import SOAK


@pytest.mark.parametrize("protocol", ["classic", pytest.param("consumer", marks=pytest.mark.soak)])
def test_librdkafka_suite(tmp_path, server, protocol):
    results = run_suite(tmp_path, server.name, () if SOAK else SHORT, protocol)
    assert results["passed"] and not results["failed"]
