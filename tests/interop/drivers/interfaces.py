"""Times the command and Kafka's protocol on the same events, to find the slowest interface. Needs Linux.

    cargo build --release -p taffrail-cli
    tests/interop/drivers/install
    TAFFRAIL_BIN=target/release/taffrail target/interop/venv/bin/python tests/interop/drivers/interfaces.py EVENTS

Each line of the file EVENTS is a value, and one of 4,000 keys is derived from it. All settings are the defaults. The
client is confluent-kafka, and often limits the rate. The CPU time is that of the command, or of the servers.
"""

import argparse
import itertools
import os
import subprocess
import tempfile
import time
import zlib
from contextlib import closing
from pathlib import Path

from confluent_kafka import Consumer, TopicPartition

from servers import ROOT, TAFFRAIL, Taffrail
from support import TIMEOUT, create_topics, producer

KEYS = 4_000
# A row of calls that wait ends after this time.
SECONDS = 3


def row(name, cpu_seconds, work):
    """Prints the rate and the cost of `work`, which returns its number of records."""
    cpu_before, started = cpu_seconds(), time.monotonic()
    records = work()
    rate = records / (time.monotonic() - started)
    print(f"| {name} | {rate:,.0f} | {(cpu_seconds() - cpu_before) / records * 1e6:.2f} |", flush=True)


def time_commands(directory, events, partitions):
    log, lines, exported = (directory / name for name in ("log", "lines", "exported"))
    lines.write_bytes(b"".join(b"%s\t%s\n" % event for event in events))

    def run(*arguments, input=os.devnull, output=os.devnull):
        with open(input) as stdin, open(output, "w") as stdout:
            subprocess.run([TAFFRAIL, *map(str, arguments)], stdin=stdin, stdout=stdout, check=True)
        return len(events)

    def command_row(name, *arguments, **files):
        row(name, lambda: os.times().children_user + os.times().children_system, lambda: run(*arguments, **files))

    run("create-topic", log, "events", "--partitions", partitions, "--create-log")
    command_row("produce --key-separator", "produce", log, "events", "--key-separator", "\t", input=lines)
    command_row("consume", "consume", log, "events")
    command_row("consume --values", "consume", log, "events", "--values")
    command_row("consume --json", "consume", log, "events", "--json", output=exported)
    command_row("verify", "verify", log)
    command_row("backup", "backup", log, directory / "backup")
    command_row("produce --json-input", "produce", log, "events", "--json-input", input=exported)


def send(client, topic, events):
    for key, value in events:
        while True:
            try:
                client.produce(topic, value, key)
                break
            except BufferError:
                client.poll(0.001)
    assert client.flush(TIMEOUT) == 0
    return len(events)


def send_in_steps(client, events, size, is_transactional=False):
    deadline = time.monotonic() + SECONDS
    records = 0
    for step in itertools.batched(itertools.cycle(events), size):
        if is_transactional:
            client.begin_transaction()
        records += send(client, "scratch", step)
        if is_transactional:
            client.commit_transaction(TIMEOUT)
        if time.monotonic() >= deadline:
            return records


def consume(cluster, topic, count, commits):
    settings = {"bootstrap.servers": cluster.bootstrap, "group.id": f"{topic}-{commits}", "log_level": 2}
    with closing(Consumer(settings | {"auto.offset.reset": "earliest", "enable.auto.commit": not commits})) as consumer:
        # Joining a new group would take longer than the reading.
        consumer.assign([TopicPartition(topic, index) for index in range(cluster.partitions)])
        remaining = count
        while remaining > 0:
            messages = consumer.consume(min(500, remaining), TIMEOUT)
            assert messages and not any(message.error() for message in messages)
            remaining -= len(messages)
            if commits:
                consumer.commit(asynchronous=False)
    return count


def time_protocol(cluster, events):
    def protocol_row(name, work):
        row(f"{len(cluster.nodes)} node(s): {name}", cluster.cpu_seconds, work)

    codecs = ["none", "lz4", "zstd"]
    create_topics(cluster, [*codecs, "scratch"], cluster.partitions)
    for codec in codecs:
        client = producer(cluster, compression_type=codec)
        protocol_row(f"produce, {codec}", lambda: send(client, codec, events))
        protocol_row(f"consume, {codec}", lambda: consume(cluster, codec, len(events), commits=False))
    protocol_row("consume 500 and commit", lambda: consume(cluster, "none", len(events), commits=True))
    client = producer(cluster)
    send(client, "scratch", events[:KEYS])
    protocol_row("produce and flush", lambda: send_in_steps(client, events, 1))
    protocol_row("produce 100 and flush", lambda: send_in_steps(client, events, 100))
    client = producer(cluster, transactional_id="interfaces")
    protocol_row("transactions of 100", lambda: send_in_steps(client, events, 100, is_transactional=True))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("events", type=Path)
    parser.add_argument("--partitions", type=int, default=200)
    parser.add_argument("--nodes", type=int, nargs="*", default=[1, 3], help="the sizes of the clusters")
    options = parser.parse_args()
    events = [(b"%d" % (zlib.crc32(line) % KEYS), line) for line in options.events.read_bytes().splitlines()]

    print("| Interface | Records/s | CPU µs per record |\n|---|--:|--:|")
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as directory:
        time_commands(Path(directory), events, options.partitions)
        for nodes in options.nodes:
            with Taffrail(Path(directory, f"nodes-{nodes}"), nodes, options.partitions) as cluster:
                cluster.start()
                time_protocol(cluster, events)


if __name__ == "__main__":
    main()
