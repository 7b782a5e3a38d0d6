"""Compares `taffrail serve` with Apache Kafka, and prints a table. Needs Linux, an idle machine and 30 GB of disk.

    cargo build --release -p taffrail-cli
    tests/interop/drivers/install
    TAFFRAIL_BIN=target/release/taffrail target/interop/venv/bin/python tests/interop/drivers/benchmark.py

Each system runs as three processes. The topic has 200 partitions with three replicas and min.insync.replicas=2.
taffrail runs with its defaults, which sync every event on every replica before the acknowledgement, and again with
`--durability auto`. Like Kafka, that does not wait for syncs. Kafka has the JVM options of its start script.

The three setups take turns, and the table gives the medians of their rounds.

The client is `clients/Load.java`, which sends keyed events of 1 KiB and reads them in a consumer group. The servers
and the client keep running through these phases, so the warm-up compiles the code of both:

    1. Warm-up at up to 50,000 events per second, for a third of the warm-up time
    2. Warm-up at 10,000 events per second, for the rest of that time
    3. Measurement of the delays at 10,000 events per second
    4. Measurement of the maximum rate

CPU time and memory are summed over the three servers, and do not include the client.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from servers import ROOT, Kafka, Taffrail, java, spawn
from support import create_topics

KAFKA_JVM = ("-Xms1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35")
CLIENT_JVM = ("-Xms1g", "-Xmx1g", "-XX:+UseParallelGC")
NODES = 3
PARTITIONS = 200
TOPIC = "events"
UNLIMITED_RATE = 0
HIGH_RATE = 50_000
MODERATE_RATE = 10_000
# A phase ends early after this many events, whose three copies take 20 GB.
MAX_EVENTS = 6_000_000


def memory_mib(cluster, field):
    statuses = (Path(f"/proc/{node.process.pid}/status").read_text() for node in cluster.nodes.values())
    return sum(int(re.search(rf"{field}:\s+(\d+) kB", status)[1]) for status in statuses) / 1024


def run_phase(cluster, client, rate, seconds):
    """Returns the client's results, and the servers' CPU time per event as `cpu_us`."""
    cpu_before = cluster.cpu_seconds()
    print(rate, seconds, MAX_EVENTS, file=client.stdin, flush=True)
    line = client.stdout.readline()
    if not line:
        raise RuntimeError(f"the client exited with {client.wait()}")
    result = json.loads(line)
    result["cpu_us"] = (cluster.cpu_seconds() - cpu_before) / result["events"] * 1e6
    print(f"{cluster.name}, {seconds:g} s at the rate {rate or 'unlimited'}: {line}", end="", file=sys.stderr)
    return result


def run_phases(cluster, options):
    """Warms the cluster up, and returns the results at the moderate rate and at the maximum rate."""
    command = java("Load", cluster.bootstrap, TOPIC, jvm=CLIENT_JVM)
    with spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        # The high rate comes first, so that its events are written back before the delays are measured.
        run_phase(cluster, client, HIGH_RATE, options.warm_up_seconds / 3)
        run_phase(cluster, client, MODERATE_RATE, options.warm_up_seconds * 2 / 3)
        moderate = run_phase(cluster, client, MODERATE_RATE, options.seconds)
        maximum = run_phase(cluster, client, UNLIMITED_RATE, options.seconds)
    return moderate, maximum


def measure(server, options, **arguments):
    """Returns the value of each row of the table, by its title."""
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as directory,
        server(directory, NODES, **arguments) as cluster,
    ):
        cluster.session_timeout_ms = 9000
        cluster.format()
        os.sync()
        started = time.monotonic()
        cluster.start()
        start_ms = (time.monotonic() - started) * 1e3
        create_topics(cluster, [TOPIC], PARTITIONS)
        moderate, maximum = run_phases(cluster, options)
        return {
            "Maximum rate, events/s": maximum["rate"],
            "Server CPU per event at the maximum rate, µs": maximum["cpu_us"],
            "Moderate rate, events/s": moderate["rate"],
            "Server CPU per event at the moderate rate, µs": moderate["cpu_us"],
            "Median delay until acknowledged, ms": moderate["ack_p50"],
            "p99 delay until acknowledged, ms": moderate["ack_p99"],
            "Median delay until read, ms": moderate["read_p50"],
            "p99 delay until read, ms": moderate["read_p99"],
            "Memory without file cache, MiB": memory_mib(cluster, "RssAnon"),
            "Peak resident memory, MiB": memory_mib(cluster, "VmHWM"),
            "Start-up, ms": start_ms,
        }


def format_value(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--warm-up-seconds", type=float, default=90, help="the length of both warm-ups together")
    parser.add_argument("--seconds", type=float, default=15, help="the length of each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", type=Path, default=ROOT / "target", help="a directory on the disk to measure")
    options = parser.parse_args()

    setups = [
        partial(measure, Taffrail, options),
        partial(measure, Taffrail, options, arguments=["--durability", "auto"]),
        partial(measure, Kafka, options, jvm=KAFKA_JVM),
    ]
    rounds = [[setup() for setup in setups] for _ in range(options.rounds)]
    print("| Measure | taffrail | With `Auto` | Kafka | Ratio | Ratio with `Auto` |\n|---|--:|--:|--:|--:|--:|")
    for title in rounds[0][0]:
        default, auto, kafka = (statistics.median(run[title] for run in runs) for runs in zip(*rounds))
        values = " | ".join(map(format_value, (default, auto, kafka)))
        print(f"| {title} | {values} | {default / kafka:.2f} | {auto / kafka:.2f} |")


if __name__ == "__main__":
    main()
