"""Usage: client.py LIBRARY GROUP_PROTOCOL COMMAND BOOTSTRAP ARGUMENT...

Runs a client with default settings, except those that the command needs. `Client.java` is the same program for the
Java client. Each command runs until stdin is closed.

produce TOPIC
    For each line `CODEC FIRST END` on stdin, sends the numbers from FIRST up to END as keys, and with padding as
    values. Prints `sending FIRST` after a quarter of them, and `acknowledged FIRST` at the end.

consume TOPIC GROUP
    Prints `record KEY` for each record, and `assigned INDEX...` when the assignment changes.

pipeline INPUT OUTPUT ID [HANG_AFTER]
    Copies records exactly once, with ID as the group and the transactional id. Aborts every third transaction, and
    prints `committed COUNT` for the others. After an error, prints `restarted` and opens new clients. Once it has
    committed HANG_AFTER records, prints `hanging` instead of ending the next transaction.
"""

import contextlib
import itertools
import sys
import threading
import time
import traceback
from concurrent.futures import Future

import confluent_kafka
import kafka

PADDING = " " * 200  # librdkafka sends a batch uncompressed if compression does not shrink it.
BATCH_RECORDS = 50
STALL_SECONDS = 10


class Confluent:
    """Adapts confluent-kafka. A record is a tuple of topic, partition, offset, key and value."""

    def __init__(self, bootstrap, protocol):
        self.common, self.protocol = {"bootstrap.servers": bootstrap}, protocol
        self.errors = []

    def producer(self, settings):
        return confluent_kafka.Producer(self.common | settings)

    def consumer(self, settings):
        return confluent_kafka.Consumer(self.common | settings | {"group.protocol": self.protocol})

    def send(self, producer, topic, key, value):
        producer.produce(topic, value, key, on_delivery=lambda error, _: error and self.errors.append(error))

    def flush(self, producer):
        producer.flush()
        errors, self.errors = self.errors, []
        assert not errors, errors

    def poll(self, consumer):
        messages = consumer.consume(BATCH_RECORDS, 0.1)
        for error in filter(None, (message.error() for message in messages)):
            raise confluent_kafka.KafkaException(error)
        return [(m.topic(), m.partition(), m.offset(), m.key(), m.value()) for m in messages]

    def seek(self, consumer, partition, offset):
        consumer.seek(confluent_kafka.TopicPartition(*partition, offset))

    def send_offsets(self, producer, consumer, offsets):
        offsets = [confluent_kafka.TopicPartition(*partition, offset) for partition, offset in offsets.items()]
        # If the group's coordinator has left the cluster's metadata since the previous call, librdkafka 2.16 can wait
        # for it forever, even with a timeout (`rd_kafka_coord_req_fsm`).
        with_timeout(producer.send_offsets_to_transaction)(offsets, consumer.consumer_group_metadata())

    def close(self, producer):
        producer.purge()


class KafkaPython:
    """Adapts kafka-python, like `Confluent`."""

    def __init__(self, bootstrap, _protocol):
        self.bootstrap, self.futures = bootstrap.split(","), []

    def arguments(self, settings):
        named = {name.replace(".", "_"): None if value == "none" else value for name, value in settings.items()}
        return {"bootstrap_servers": self.bootstrap, **named}

    def producer(self, settings):
        producer = kafka.KafkaProducer(**self.arguments(settings))
        # Version 3.0.13 drops a transactional request if its coordinator refuses the connection, and then waits for
        # the response forever (`Sender._maybe_send_pending_request`).
        if "transactional.id" in settings:
            for name in ("send_offsets_to_transaction", "commit_transaction", "abort_transaction", "flush"):
                setattr(producer, name, with_timeout(getattr(producer, name)))
        return producer

    def consumer(self, settings):
        return kafka.KafkaConsumer(**self.arguments(settings))

    def send(self, producer, topic, key, value):
        self.futures.append(producer.send(topic, value, key))

    def flush(self, producer):
        producer.flush()
        futures, self.futures = self.futures, []
        for future in futures:
            future.get()

    def poll(self, consumer):
        records = itertools.chain(*consumer.poll(100, BATCH_RECORDS).values())
        return [(r.topic, r.partition, r.offset, r.key, r.value) for r in records]

    def seek(self, consumer, partition, offset):
        consumer.seek(kafka.TopicPartition(*partition), offset)

    def send_offsets(self, producer, consumer, offsets):
        offsets = {kafka.TopicPartition(*key): kafka.OffsetAndMetadata(next, "", -1) for key, next in offsets.items()}
        producer.send_offsets_to_transaction(offsets, consumer.group_metadata())

    def close(self, producer):
        self.futures = []
        # A stalled producer cannot flush. It is fenced by its successor.
        with contextlib.suppress(kafka.errors.KafkaTimeoutError):
            producer.close(timeout=1)


def with_timeout(function):
    """Returns a function that calls `function` on a new thread, and raises `TimeoutError` if that stalls."""

    def run(future, arguments):
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)

    def call(*arguments):
        # Unlike those of an executor, a daemon thread does not keep the process alive.
        threading.Thread(target=run, args=(future := Future(), arguments), daemon=True).start()
        return future.result(STALL_SECONDS)

    return call


def produce(library, topic):
    for line in sys.stdin:
        codec, first, end = line.split()
        producer, numbers = library.producer({"compression.type": codec}), range(int(first), int(end))
        for number in numbers:
            library.send(producer, topic, str(number).encode(), f"{number}{PADDING}".encode())
            if number == numbers[len(numbers) // 4]:
                library.flush(producer)
                print("sending", first)
            time.sleep(0.002)
        library.flush(producer)
        library.close(producer)
        print("acknowledged", first)


def consume(library, topic, group):
    consumer = library.consumer({"group.id": group, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    stdin, assigned = watch_stdin(), None
    while stdin.is_alive():
        for _, _, _, key, _ in library.poll(consumer):
            print("record", key.decode())
        if (current := sorted(partition.partition for partition in consumer.assignment())) != assigned:
            print("assigned", *(assigned := current))
    consumer.close()


def pipeline(library, input, output, id, hang_after="inf"):
    stdin, transactions, count = watch_stdin(), itertools.count(1), 0
    while stdin.is_alive():
        producer = library.producer({"transactional.id": id})
        settings = {"group.id": id, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        consumer = library.consumer(settings | {"isolation.level": "read_committed"})
        try:
            producer.init_transactions()
            consumer.subscribe([input])
            while stdin.is_alive():
                if not (records := library.poll(consumer)):
                    continue
                producer.begin_transaction()
                for _, _, _, key, value in records:
                    library.send(producer, output, key, value)
                library.send_offsets(producer, consumer, {record[:2]: record[2] + 1 for record in records})
                library.flush(producer)
                if count >= float(hang_after):
                    print("hanging")
                    stdin.join()
                elif next(transactions) % 3 == 0:
                    producer.abort_transaction()
                    for partition, offset in {record[:2]: record[2] for record in reversed(records)}.items():
                        library.seek(consumer, partition, offset)
                else:
                    producer.commit_transaction()
                    count += len(records)
                    print("committed", len(records))
        except Exception:
            traceback.print_exc()
            print("restarted")
        consumer.close()
        library.close(producer)


def watch_stdin():
    """Returns a thread that ends when stdin is closed."""
    thread = threading.Thread(target=sys.stdin.read, daemon=True)
    thread.start()
    return thread


def main(library, protocol, command, bootstrap, *arguments):
    sys.stdout.reconfigure(line_buffering=True)
    library = {"confluent-kafka": Confluent, "kafka-python": KafkaPython}[library](bootstrap, protocol)
    {"produce": produce, "consume": consume, "pipeline": pipeline}[command](library, *arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
