"""Sends the same generated requests to Kafka and to `taffrail serve`, and compares the responses.

`TEST_SEED` selects the requests. `differential/allowances.py` has the differences that are accepted.
"""

import contextlib

import pytest

from differential.allowances import ALLOWANCES, allowance
from differential.comparison import Server, send_to_both
from differential.sequences import SEQUENCES
from servers import ROOT, SEED, SOAK, Kafka, Taffrail

SEQUENCE_COUNT = 60 if SOAK else 5
STEP_COUNT = 15
KAFKA_PROPERTIES = {
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
    "controller.quorum.append.linger.ms": 0,
    "group.coordinator.append.linger.ms": 0,
    # Kafka then assigns partitions within the heartbeat.
    "group.consumer.assignment.interval.ms": 0,
    "group.consumer.assignor.offload.enable": "false",
}


class Diverged(Exception):
    """Only one server has accepted a change, so the rest of the sequence cannot be compared."""


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    directory = tmp_path_factory.mktemp("differential")
    with Kafka(directory / "kafka", properties=KAFKA_PROPERTIES) as kafka, \
            Taffrail(directory / "taffrail", arguments=["--initial-rebalance-delay", "0s"]) as taffrail:
        kafka.session_timeout_ms = 60_000
        kafka.start()
        taffrail.start()
        yield Server(kafka.bootstrap), Server(taffrail.bootstrap)


@pytest.mark.parametrize("kind", SEQUENCES)
def test_responses_equal_those_of_kafka(servers, kind):
    history = []
    completed = 0

    def send(api, version, request):
        history.append(f"{api} v{version} {request}"[:500])
        response, differences = send_to_both(*servers, api, version, request)
        for difference in differences:
            assert allowance(difference), "\n".join([*history, f"TEST_SEED={SEED}: {difference}"])
        if any(difference.splits_state() for difference in differences):
            raise Diverged
        return response

    for index in range(SEQUENCE_COUNT):
        history.clear()
        for server in servers:
            server.start_sequence()
        with contextlib.suppress(Diverged):
            kind(f"{SEED}-{kind.__name__}-{index}", send).run(STEP_COUNT)
            completed += 1
    print(f"{completed} of {SEQUENCE_COUNT} sequences ran to their end")
    assert completed >= SEQUENCE_COUNT // 5


def test_every_allowance_is_published():
    guide = (ROOT / "src/guide/kafka_clients.md").read_text()
    published = " ".join(guide.partition("## Differences from Kafka")[2].split())
    assert [quote for quote in ALLOWANCES if quote not in published] == []
