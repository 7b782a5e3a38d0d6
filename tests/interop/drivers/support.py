"""Runs the client programs in `clients`, and inspects a cluster with confluent-kafka."""

import json
import subprocess
import sys
import threading
from pathlib import Path

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from servers import TAFFRAIL, java, run, spawn, wait_until

TIMEOUT = 60
_SCRIPT = [sys.executable, Path(__file__).parent / "clients/client.py"]
# Each of these accepts the commands that `clients/client.py` describes.
CLIENTS = {
    "java": java("Client", "classic"),
    "confluent-kafka": [*_SCRIPT, "confluent-kafka", "classic"],
    "kafka-python": [*_SCRIPT, "kafka-python", "classic"],
    "java-kip-848": java("Client", "consumer"),
    "confluent-kafka-kip-848": [*_SCRIPT, "confluent-kafka", "consumer"],
}


class Program:
    """A process that reports events as lines on stdout, and exits when its stdin is closed."""

    def __init__(self, command):
        self.process = spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=1)
        self.lines = []
        self.reader = threading.Thread(target=lambda: self.lines.extend(self.process.stdout), daemon=True)
        self.reader.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    def send(self, line):
        print(line, file=self.process.stdin)

    def events(self, name):
        """Returns the rest of each line that starts with the word `name`."""
        assert self.process.poll() in (None, 0), f"{self.process.args} failed"
        words = (line.rstrip("\n").partition(" ") for line in list(self.lines))
        return [rest for first, _, rest in words if first == name]

    def stop(self):
        self.process.stdin.close()
        assert self.process.wait(TIMEOUT) == 0
        self.reader.join()

    def kill(self):
        self.process.kill()
        self.process.wait()


def taffrail(*arguments, input=""):
    """Runs the command-line tool, and returns the JSON objects that it prints."""
    return [json.loads(line) for line in run([TAFFRAIL, *arguments, "--json"], input).splitlines()]


def admin(cluster):
    return AdminClient({"bootstrap.servers": cluster.bootstrap, "log_level": 2})


def create_topics(cluster, names, partitions=1, config=None):
    client = admin(cluster)
    topics = [NewTopic(name, partitions, cluster.replication_factor, config=config or {}) for name in names]
    for future in client.create_topics(topics).values():
        future.result(TIMEOUT)
    wait_for_isr(cluster, names)


def partitions(cluster, topics=None):
    """Returns the state of the partitions of the given topics, or of all, by topic and index."""
    found = admin(cluster).list_topics(timeout=TIMEOUT).topics
    return {(name, index): state for name in found if topics is None or name in topics
            for index, state in found[name].partitions.items()}


def wait_for_isr(cluster, topics=None):
    """Waits until the given topics, or all, have leaders and all their replicas are in sync."""

    def is_in_sync():
        states = partitions(cluster, topics)
        exists = {topic for topic, _ in states}.issuperset(topics or ())
        return exists and all(state.leader >= 0 and len(state.isrs) == len(state.replicas) for state in states.values())

    wait_until("all replicas are in sync", is_in_sync, interval=0.3)


def producer(cluster, **settings):
    """Returns an idempotent producer. Underscores in the names of settings stand for dots."""
    settings = {name.replace("_", "."): value for name, value in settings.items()}
    client = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 2, **settings})
    if "transactional.id" in settings:
        client.init_transactions(TIMEOUT)
    return client


def send(client, topic, values, **options):
    """Produces `values`, waits until they are acknowledged, and returns their offsets."""
    results = []
    for value in values:
        client.produce(topic, value, on_delivery=lambda *result: results.append(result), **options)
    assert client.flush(TIMEOUT) == 0
    assert [error for error, _ in results if error] == []
    return [message.offset() for _, message in results]


def read(cluster, topic, isolation="read_committed"):
    """Returns all records of a topic."""
    unread = {index for _, index in partitions(cluster, [topic])}
    assert unread, f"{topic} does not exist"
    settings = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True, "log_level": 2}
    settings |= {"isolation.level": isolation, "fetch.wait.max.ms": 20, "check.crcs": True}
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, **settings})
    consumer.assign([TopicPartition(topic, index, -2) for index in unread])
    records = []
    try:
        while unread:
            message = consumer.poll(TIMEOUT)
            assert message is not None, f"partitions {unread} of {topic} did not end"
            if not message.error():
                records.append(message)
            elif message.error().code() == KafkaError._PARTITION_EOF:
                unread.discard(message.partition())
            else:
                raise KafkaException(message.error())
    finally:
        consumer.close()
    return records


def values(cluster, topic, isolation="read_committed"):
    return [record.value().decode() for record in read(cluster, topic, isolation)]


def committed(cluster, group):
    """Returns the committed offsets of a group, by topic and index."""
    client = admin(cluster)
    request = [ConsumerGroupTopicPartitions(group)]
    result = client.list_consumer_group_offsets(request, request_timeout=TIMEOUT)[group].result()
    return {(found.topic, found.partition): found.offset for found in result.topic_partitions}
