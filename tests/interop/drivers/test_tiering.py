"""Kafka's clients get the same results from a tiered topic as from a local one."""

import time

import pytest
from confluent_kafka import Consumer, TopicPartition

from servers import Taffrail, java, run, wait_until
from support import TIMEOUT, create_topics, producer, read, send, taffrail

TOPICS = ["local", "tiered"]
TRANSACTIONS = 12
BATCHES = 5  # per transaction
RECORDS = 4  # per batch
END = TRANSACTIONS * (BATCHES * RECORDS + 1)
COMMITTED = TRANSACTIONS * BATCHES * RECORDS * 2 // 3
START_TIME = int(time.time() - 60) * 1000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Both topics have the same transactions, and every third one is aborted. They span objects and segments."""
    arguments = ["--store", tmp_path_factory.mktemp("bucket"), "--object-size", "2KiB", "--cache-size", "8KiB"]
    with Taffrail(tmp_path_factory.mktemp("tiering"), arguments=arguments) as cluster:
        cluster.start()
        create_topics(cluster, ["local"])
        tiering = {"remote.storage.enable": "true", "local.retention.bytes": 0, "remote.upload.interval.ms": 100}
        create_topics(cluster, ["tiered"], config=tiering | {"internal.segment.bytes": 3000})
        client = producer(cluster, transactional_id="writer")
        for transaction in range(TRANSACTIONS):
            client.begin_transaction()
            for batch in range(transaction * BATCHES, (transaction + 1) * BATCHES):
                values = [f"{batch}-{index}".ljust(200, ".") for index in range(RECORDS)]
                for topic in TOPICS:
                    send(client, topic, values, timestamp=START_TIME + batch)
            if transaction % 3 == 1:
                client.abort_transaction(TIMEOUT)
            else:
                client.commit_transaction(TIMEOUT)

        def is_evicted():
            [topic] = taffrail("topics", cluster.nodes[1].directory, "tiered")
            return topic["partitions"][0].get("local_start_offset", 0) > END - BATCHES * RECORDS

        wait_until("the records have left the disk", is_evicted, interval=0.5)
        yield cluster


@pytest.mark.parametrize("isolation, count", [("read_committed", COMMITTED), ("read_uncommitted", END - TRANSACTIONS)])
def test_librdkafka_reads_from_the_start(cluster, isolation, count):
    def records(topic):
        return [(record.offset(), record.timestamp(), record.value()) for record in read(cluster, topic, isolation)]

    local, tiered = map(records, TOPICS)
    assert len(tiered) == count and tiered == local


def test_librdkafka_finds_offsets(cluster):
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "unused"})
    try:
        for topic in TOPICS:
            assert consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT) == (0, END)
            # A transaction marker has the time of its commit, which is later than that of any record.
            for delay, offset in [(-1, 0), (3, 3 * RECORDS), (BATCHES, BATCHES * RECORDS), (10**9, -1)]:
                [found] = consumer.offsets_for_times([TopicPartition(topic, 0, START_TIME + delay)], TIMEOUT)
                assert found.offset == offset, (topic, delay)
    finally:
        consumer.close()


def test_java_reads_from_the_start_and_finds_offsets(cluster):
    def tool(name, *arguments):
        return run(java(f"org.apache.kafka.tools.{name}", "--bootstrap-server", cluster.bootstrap, *arguments)).split()

    options = ["--partition", 0, "--offset", "earliest", "--isolation-level", "read_committed"]
    consumed = tool("consumer.ConsoleConsumer", "--topic", "tiered", "--max-messages", COMMITTED, *options)
    assert consumed[-COMMITTED:] == [record.value().decode() for record in read(cluster, "local")]
    found = tool("GetOffsetShell", "--topic", "|".join(TOPICS), "--time", START_TIME + 3)
    assert found == [f"{topic}:0:{3 * RECORDS}" for topic in TOPICS]
