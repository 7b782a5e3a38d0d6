"""Runs Kafka Connect in distributed mode, and MirrorMaker 2 between taffrail and Kafka."""

import contextlib
import json
import subprocess
import urllib.request

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import ConfigResource

from servers import Kafka, Taffrail, free_address, java, spawn, wait_until
from support import TIMEOUT, admin, committed, create_topics, partitions, producer, read, send, values

pytestmark = pytest.mark.soak

WORKER_SETTINGS = {
    # Scanning the class path for plugins is slow.
    "plugin.discovery": "service_load",
    "config.storage.replication.factor": 1,
    "offset.storage.replication.factor": 1,
    "status.storage.replication.factor": 1,
    "offset.storage.partitions": 2,
    "status.storage.partitions": 2,
    "offset.flush.interval.ms": 1000,
}
UNLIMITED = str(2**63 - 1)
MIRRORED_TOPICS = {
    "orders": {},
    "unlimited": {"retention.ms": UNLIMITED, "delete.retention.ms": UNLIMITED},
    "tuned": {"segment.jitter.ms": "1000", "preallocate": "true", "compression.zstd.level": "9",
              "min.insync.replicas": "2", "segment.bytes": "1048576"},
}


@contextlib.contextmanager
def running(main_class, path, settings):
    """Runs a program of Connect until the block ends, and then kills it. Its output goes to `path`.out."""
    properties = path.with_suffix(".properties")
    properties.write_text("".join(f"{name}={value}\n" for name, value in (WORKER_SETTINGS | settings).items()))
    command = java(f"org.apache.kafka.connect.{main_class}", properties, jars="connect")
    with path.with_suffix(".out").open("a") as output:
        with spawn(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process:
            try:
                yield
                assert process.poll() is None
            finally:
                process.kill()


def rest(address, path, body=None):
    """Sends a GET to a worker, or a PUT if there is a body. Returns `None` while the worker is not ready."""
    request = urllib.request.Request(f"http://{address}/{path}", headers={"Content-Type": "application/json"})
    if body:
        request.method = "PUT"
        request.data = json.dumps(body).encode()
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
            return json.load(response)
    except OSError:
        return None


def eventually(description, condition):
    wait_until(description, condition, timeout=180, interval=1)


def test_connect_copies_a_file_exactly_once_across_a_worker_crash(tmp_path, server):
    source = tmp_path / "source.txt"
    sink = tmp_path / "sink.txt"
    lines = []
    address = free_address()
    connectors = {
        "source": {"connector.class": "FileStreamSource", "file": str(source), "topic": "lines"},
        "sink": {"connector.class": "FileStreamSink", "file": str(sink), "topics": "lines"},
    }

    def append_lines():
        with source.open("a") as file:
            for _ in range(500):
                lines.append(f"line {len(lines)}")
                print(lines[-1], file=file)

    def check_copy():
        eventually("the sink has all lines", lambda: sink.exists() and sink.read_text().count("\n") >= len(lines))
        assert sink.read_text().splitlines() == lines
        assert values(cluster, "lines") == lines
        last_offset = read(cluster, "lines")[-1].offset()
        eventually("the sink commits", lambda: committed(cluster, "connect-sink").get(("lines", 0), 0) > last_offset)
        for name in connectors:
            assert [task["state"] for task in rest(address, f"connectors/{name}/status")["tasks"]] == ["RUNNING"]

    with server(tmp_path / "server") as cluster:
        cluster.start()
        settings = {
            "bootstrap.servers": cluster.bootstrap,
            "listeners": f"http://{address}",
            "group.id": "connect",
            "config.storage.topic": "connect-configs",
            "offset.storage.topic": "connect-offsets",
            "status.storage.topic": "connect-status",
            "key.converter": "org.apache.kafka.connect.storage.StringConverter",
            "value.converter": "org.apache.kafka.connect.storage.StringConverter",
            "exactly.once.source.support": "enabled",
            "consumer.isolation.level": "read_committed",
            "consumer.session.timeout.ms": 10_000,
        }
        append_lines()
        with running("cli.ConnectDistributed", tmp_path / "worker", settings):
            for name, config in connectors.items():
                eventually(f"the {name} exists", lambda: rest(address, f"connectors/{name}/config", config))
            check_copy()
        append_lines()
        # The new worker finds the connectors and their positions in the topics.
        with running("cli.ConnectDistributed", tmp_path / "worker", settings):
            check_copy()


def test_mirror_maker_copies_records_settings_and_offsets_in_both_directions(tmp_path):
    with Taffrail(tmp_path / "taffrail", arguments=["--durability", "os"]) as taffrail, \
            Kafka(tmp_path / "kafka", properties={"offsets.topic.num.partitions": 2}) as kafka:
        directions = [(taffrail, kafka), (kafka, taffrail)]
        settings = {
            "clusters": "taffrail, kafka",
            "replication.factor": 1,
            "checkpoints.topic.replication.factor": 1,
            "heartbeats.topic.replication.factor": 1,
            "offset-syncs.topic.replication.factor": 1,
            "sync.group.offsets.enabled": "true",
            "sync.group.offsets.interval.seconds": 2,
            "emit.checkpoints.interval.seconds": 2,
            "offset.lag.max": 0,
            # By default, `min.insync.replicas` and a few others are not copied.
            "config.properties.exclude": "nothing",
        }
        for source, target in directions:
            source.start()
            fill(source)
            settings[f"{source.name}.bootstrap.servers"] = source.bootstrap
            settings[f"{source.name}->{target.name}.enabled"] = "true"
            settings |= {f"{source.name}.{name}": value for name, value in WORKER_SETTINGS.items()}
        with running("mirror.MirrorMaker", tmp_path / "mirror", settings):
            for source, target in directions:
                check_mirror(source, target)


def records(cluster, topic):
    return [f"{cluster.name} {topic} {index}" for index in range(100)]


def fill(cluster):
    """Writes 100 records to each topic. Of `orders`, the first 10 are deleted, and a group has read all."""
    for topic, config in MIRRORED_TOPICS.items():
        create_topics(cluster, [topic], config=config)
        send(producer(cluster), topic, records(cluster, topic))
    client = admin(cluster)
    [deletion] = client.delete_records([TopicPartition("orders", 0, 10)]).values()
    deletion.result(TIMEOUT)
    group = f"{cluster.name}-readers"
    request = ConsumerGroupTopicPartitions(group, [TopicPartition("orders", 0, 100)])

    def commit():
        # The client does not retry while a new broker is loading its coordinator.
        result = client.alter_consumer_group_offsets([request])[group].result(TIMEOUT)
        return result.topic_partitions[0].error is None

    eventually("the commit is accepted", commit)
    assert committed(cluster, group) == {("orders", 0): 100}


def check_mirror(source, target):
    client = admin(target)
    for topic, config in MIRRORED_TOPICS.items():
        copy = f"{source.name}.{topic}"
        expected = records(source, topic)[10 if topic == "orders" else 0:]
        eventually(f"{copy} exists", lambda: partitions(target, [copy]))
        eventually(f"{copy} is complete", lambda: len(values(target, copy)) >= len(expected))
        assert values(target, copy) == expected
        [description] = client.describe_configs([ConfigResource("topic", copy)]).values()
        assert {name: description.result(TIMEOUT)[name].value for name in config} == config
    translated = {(f"{source.name}.orders", 0): 90}
    eventually("the group's offset is translated", lambda: committed(target, f"{source.name}-readers") == translated)
