"""Reads compacted topics with clients that cannot handle every batch without records.

KafkaJS does not advance if a response has no record, and kafka-go misreads consecutive empty batches.
"""

import random
import time

import pytest

from servers import INSTALLED, SEED, Kafka, Taffrail, wait_until
from support import Program, create_topics, producer, read, send, taffrail, wait_for_isr

READERS = {"kafkajs": ["node", INSTALLED / "kafkajs/read.js"], "kafka-go": [INSTALLED / "kafka-go/read"]}
TOPIC = "table"
ROUNDS = 16
RECORDS_PER_ROUND = 500
CONFIG = {"cleanup.policy": "compact", "segment.bytes": str(1 << 20), "min.cleanable.dirty.ratio": "0.01"}

every_reader = pytest.mark.parametrize("reader", READERS)
small_and_large_fetches = pytest.mark.parametrize("max_bytes", [1, 1 << 20])


def offsets(cluster):
    return [record.offset() for record in read(cluster, TOPIC)]


def write_and_compact(cluster):
    """Writes 8 MB to a few keys, among which some keys occur only once. Each round has a producer of its own."""
    create_topics(cluster, [TOPIC], config=CONFIG)
    rng = random.Random(SEED)
    for round in range(ROUNDS):
        sender = producer(cluster, batch_num_messages=5)
        for number in range(RECORDS_PER_ROUND):
            key = f"once-{round}-{number}" if rng.random() < 0.01 else f"often-{rng.randrange(20)}"
            sender.produce(TOPIC, bytes(1000), key)
        send(sender, TOPIC, ["last"], key="round")
    wait_until("the topic is compacted", lambda: len(offsets(cluster)) < 3 * RECORDS_PER_ROUND, interval=1)


def check_reader(cluster, reader, max_bytes):
    """The reader must get each record once, and also a record that arrives after it has reached the end."""
    with Program([*READERS[reader], cluster.bootstrap, TOPIC, max_bytes]) as program:

        def wait_for(expected):
            received = lambda: [int(offset) for offset in program.events("record")]
            try:
                wait_until("the last record arrives", lambda: expected[-1] in received(), timeout=30)
            except TimeoutError:
                pytest.fail(f"{reader} stopped after {len(received())} of {len(expected)} records")
            return received()

        wait_for(offsets(cluster))
        send(producer(cluster), TOPIC, ["new"], key=f"{reader}-{max_bytes}")
        # Compaction may continue meanwhile, so the reader can have more records than remain.
        remaining = offsets(cluster)
        received = wait_for(remaining)
        assert received == sorted(set(received)) and set(received).issuperset(remaining)
        program.stop()


@pytest.fixture(scope="module")
def compacted(server, tmp_path_factory):
    with server(tmp_path_factory.mktemp("compacted")) as cluster:
        cluster.start()
        write_and_compact(cluster)
        yield cluster


@pytest.fixture(scope="module")
def exported(tmp_path_factory):
    with Taffrail(tmp_path_factory.mktemp("source")) as source:
        source.start()
        write_and_compact(source)
        source.stop()
    # Kafka's cleaner would remove empty batches that the export should not have written.
    with Kafka(tmp_path_factory.mktemp("exported"), properties={"log.cleaner.enable": "false"}) as kafka:
        kafka.format(1)
        taffrail("export", source.nodes[1].directory, kafka.nodes[1].directory)
        kafka.start()
        wait_for_isr(kafka)
        yield kafka


@every_reader
@small_and_large_fetches
def test_reader_gets_every_record_of_a_compacted_topic(compacted, reader, max_bytes):
    check_reader(compacted, reader, max_bytes)


@pytest.mark.soak
@every_reader
@small_and_large_fetches
def test_reader_gets_every_record_of_an_exported_compacted_topic(exported, reader, max_bytes):
    check_reader(exported, reader, max_bytes)


@pytest.mark.soak
@every_reader
def test_reader_waits_at_the_end_of_a_log_whose_last_record_has_expired(tmp_path, reader):
    with Taffrail(tmp_path) as cluster:
        cluster.start()
        create_topics(cluster, [TOPIC], config=CONFIG | {"max.compaction.lag.ms": "500", "delete.retention.ms": "500"})
        sender = producer(cluster)
        for key, value in [("a", "1"), ("b", "1"), ("c", "1"), ("c", None)]:
            send(sender, TOPIC, [value], key=key)
        wait_until("the tombstone has expired", lambda: offsets(cluster) == [0, 1], interval=1)
        with Program([*READERS[reader], cluster.bootstrap, TOPIC, 1 << 20]) as program:
            wait_until("the reader is at the end", lambda: "1" in program.events("record"))
            # Each fetch during this time returns an empty batch.
            time.sleep(10)
            send(sender, TOPIC, ["1"], key="d")
            wait_until("the new record arrives", lambda: "4" in program.events("record"))
            assert program.events("record") == ["0", "1", "4"]
