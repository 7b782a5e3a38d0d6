"""Compares `taffrail serve` with Apache Kafka, using Kafka's performance tools. Needs Linux and an idle machine.

    cargo build --release -p taffrail-cli
    tests/interop/drivers/install --plot
    export TAFFRAIL_BIN=target/release/taffrail
    target/interop/venv/bin/python tests/interop/drivers/benchmark.py run 1-sync-default   # or: all
    target/interop/venv/bin/python tests/interop/drivers/benchmark.py report

`run` measures each server once per scenario, and appends the results to a file. `report` prints and plots the medians
of all results in that file. A scenario is named NODES-DURABILITY-WORKLOAD:

    NODES       1, or 3 with three replicas and min.insync.replicas=2
    DURABILITY  os: records are acknowledged from the page cache; sync: flush.messages=1
    WORKLOAD    default: the producer's default settings, at full speed
                batched: batch.size=262144 at full speed, and then a consumer reads the records
                latency: the default settings at 1,000 records per second

The topic has 6 partitions, and the records have 1 KiB and no key. Each run starts a new cluster and warms it up. Kafka
has the JVM options of its start script. CPU time and memory are summed over the nodes.
"""

import argparse
import itertools
import json
import os
import re
import statistics
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from servers import ROOT, Kafka, Taffrail, java, run
from support import create_topics

SCENARIOS = ["-".join(parts) for parts in itertools.product("13", ["os", "sync"], ["default", "batched", "latency"])]
KAFKA_JVM = ("-Xms1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35")
PARTITIONS = 6
LATENCY_RATE = 1000
# Limits the data of a run, so that it stays in the page cache.
MAX_RECORDS = 2_000_000
# The title of each metric, its format, and whether more is better.
METRICS = {
    "produce_rate": ("Produce, records/s", ",.0f", True),
    "cpu_us": ("Server CPU per produced record, µs", ".1f", False),
    "consume_rate": ("Consume, records/s", ",.0f", True),
    "p99_ms": ("p99 produce latency, ms", ".0f", False),
    "anonymous_mib": ("Memory without file cache, MiB", ",.0f", False),
    "resident_mib": ("Peak resident memory, MiB", ",.0f", False),
    "start_ms": ("Start-up, ms", ",.0f", False),
}
# These are reported by node count instead of by scenario.
PER_CLUSTER = {"anonymous_mib": max, "resident_mib": max, "start_ms": statistics.median}


def cpu_seconds(cluster):
    stats = (Path(f"/proc/{node.process.pid}/stat").read_text().split() for node in cluster.nodes.values())
    return sum(int(fields[13]) + int(fields[14]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def memory_mib(cluster, field):
    statuses = (Path(f"/proc/{node.process.pid}/status").read_text() for node in cluster.nodes.values())
    return sum(int(re.search(rf"{field}:\s+(\d+) kB", status)[1]) for status in statuses) / 1024


def tool(name, cluster, topic, records, *arguments):
    arguments = ["--bootstrap-server", cluster.bootstrap, "--topic", topic, "--num-records", records, *arguments]
    return run(java(f"org.apache.kafka.tools.{name}", *arguments, jvm=["-Xmx512m"]), timeout=600)


def produce(cluster, topic, workload, records, rate):
    """Returns the records per second and the p99 latency, without the first quarter, in which the client warms up."""
    arguments = ["--record-size", 1024, "--throughput", rate, "--warmup-records", records // 4]
    arguments += ["--command-property", "batch.size=262144"] if workload == "batched" else []
    output = tool("ProducerPerformance", cluster, topic, records, *arguments)
    sent, rate, p99 = re.findall(r"(\d+) steady state records sent, ([\d.]+) records/sec.* (\d+) ms 99th", output)[-1]
    assert int(sent) >= records - records // 4 - 1, output
    return float(rate), int(p99)


def consume(cluster, topic, records):
    """Returns the records per second, without the time to join the group."""
    header, row = tool("ConsumerPerformance", cluster, topic, records).splitlines()[-2:]
    result = dict(zip(header.split(", "), row.split(", ")))
    assert int(result["data.consumed.in.nMsg"]) >= records, result
    return float(result["fetch.nMsg.sec"])


def measure(server, scenario, options):
    nodes, durability, workload = scenario.split("-")
    config = {"flush.messages": 1} if durability == "sync" else {}
    if server is Taffrail and durability == "os":
        config["taffrail.durability"] = "os"
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as directory,
        server(directory, int(nodes), **({"jvm": KAFKA_JVM} if server is Kafka else {})) as cluster,
    ):
        cluster.session_timeout_ms = 9000
        cluster.format()
        os.sync()
        started = time.monotonic()
        cluster.start()
        result = {"start_ms": (time.monotonic() - started) * 1e3}
        create_topics(cluster, ["warm-up", "measured"], PARTITIONS, config)

        # The warm-up compiles the broker's code, and shows how many records fit in the run.
        rate, _ = produce(cluster, "warm-up", workload, options.warm_up_records, -1)
        limit = LATENCY_RATE if workload == "latency" else -1
        records = min(MAX_RECORDS // int(nodes), max(100, int((rate if limit < 0 else limit) * options.seconds)))
        os.sync()
        cpu = cpu_seconds(cluster)
        rate, p99 = produce(cluster, "measured", workload, records, limit)
        if workload == "latency":
            result |= {"p99_ms": p99}
        else:
            result |= {"produce_rate": rate, "cpu_us": (cpu_seconds(cluster) - cpu) / records * 1e6}
        if workload == "batched":
            consume(cluster, "warm-up", options.warm_up_records)
            result["consume_rate"] = consume(cluster, "measured", records)
        result |= {"anonymous_mib": memory_mib(cluster, "RssAnon"), "resident_mib": memory_mib(cluster, "VmHWM")}
    rounded = {name: round(value, 2) for name, value in result.items()}
    return {"scenario": scenario, "server": server.name, "records": records, **rounded}


def run_scenarios(options):
    for scenario in SCENARIOS if "all" in options.scenarios else options.scenarios:
        for server in (Kafka, Taffrail):
            line = json.dumps(measure(server, scenario, options))
            print(line, flush=True)
            with options.results.open("a") as file:
                print(line, file=file)


def summarize(results):
    """Returns a row label, taffrail's value and Kafka's value for each row of each metric."""
    samples = defaultdict(lambda: defaultdict(lambda: defaultdict(list)))
    for result in sorted(results, key=lambda result: SCENARIOS.index(result["scenario"])):
        nodes, durability, workload = result["scenario"].split("-")
        cluster = "1 node" if nodes == "1" else f"{nodes} nodes"
        for metric in METRICS.keys() & result.keys():
            parts = [cluster, "fsync" if durability == "sync" else "page cache"]
            parts += [workload] if metric in ("produce_rate", "cpu_us") else []
            label = cluster if metric in PER_CLUSTER else ", ".join(parts)
            samples[metric][label][result["server"]].append(result[metric])
    summary = {}
    for metric in filter(samples.__contains__, METRICS):
        combine = PER_CLUSTER.get(metric, statistics.median)
        rows = (item for item in samples[metric].items() if len(item[1]) == 2)
        summary[metric] = [(label, combine(found["taffrail"]), combine(found["kafka"])) for label, found in rows]
    return {metric: rows for metric, rows in summary.items() if rows}


def plot_label(label):
    return label.replace("page cache", "unsynced").replace("fsync", "synced").replace(", batched", ",\n256 KiB batches")


def plot(summary, path):
    from matplotlib import pyplot

    pyplot.rcParams.update({"font.size": 9, "svg.fonttype": "none", "svg.hashsalt": "taffrail"})
    left = [metric for metric in summary if metric in ("produce_rate", "cpu_us")]
    columns = [column for column in (left, [metric for metric in summary if metric not in left]) if column]
    figure = pyplot.figure(figsize=(11, 9), layout="constrained")
    header, body = figure.subfigures(2, height_ratios=(1, 8))
    header.text(0.01, 0.7, "taffrail's server against Apache Kafka, with records of 1 KiB", size=15, weight="bold")
    caveat = (
        "This comparison favours taffrail: the runs last seconds, so Kafka's JVM may still be warming up, and all\n"
        "nodes share one machine with the client. Expect smaller differences in longer runs and on larger machines."
    )
    header.text(0.01, 0.55, caveat, size=11, color="#a84300", verticalalignment="top")
    for column, area in zip(columns, body.subfigures(1, len(columns), squeeze=False)[0]):
        heights = [len(summary[metric]) for metric in column]
        for metric, axes in zip(column, area.subplots(len(column), squeeze=False, height_ratios=heights)[:, 0]):
            (title, format, is_more_better), (labels, *series) = METRICS[metric], zip(*summary[metric])
            for values, name, color, shift in zip(series, ("taffrail", "Kafka"), ("#1f6fb2", "#a0a0a0"), (-0.2, 0.2)):
                bars = axes.barh([row + shift for row in range(len(labels))], values, 0.4, label=name, color=color)
                axes.bar_label(bars, [f"{value:{format}}" for value in values], padding=3, fontsize=8)
            axes.set_title(f"{title} ({'more' if is_more_better else 'less'} is better)", loc="left", fontsize=10)
            axes.set_yticks(range(len(labels)), [plot_label(label) for label in labels])
            axes.set(xticks=[], xmargin=0.15, ylim=(len(labels) - 0.5, -0.5))
            axes.spines[["top", "right", "bottom"]].set_visible(False)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=2, frameon=False)
    figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)


def report(options):
    summary = summarize(json.loads(line) for line in options.results.read_text().splitlines())
    print("| Metric | Scenario | taffrail | Kafka | Ratio |\n|---|---|--:|--:|--:|")
    for metric, rows in summary.items():
        title, format, _ = METRICS[metric]
        for label, ours, theirs in rows:
            ratio = f"{ours / theirs:.3g}" if theirs else ""
            print(f"| {title} | {label} | {ours:{format}} | {theirs:{format}} | {ratio} |")
    plot(summary, options.plot or options.results.with_suffix(".svg"))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=ROOT / "benches/results/kafka.jsonl")
    commands = parser.add_subparsers(required=True)
    command = commands.add_parser("run")
    command.add_argument("scenarios", nargs="+", choices=[*SCENARIOS, "all"])
    command.add_argument("--seconds", type=float, default=12, help="the approximate length of the measured run")
    command.add_argument("--warm-up-records", type=int, default=200_000)
    command.add_argument("--directory", type=Path, default=ROOT / "target", help="a directory on the disk to measure")
    command.set_defaults(action=run_scenarios)
    command = commands.add_parser("report")
    command.add_argument("--plot", type=Path, help="the image to write (default: next to the results, as SVG)")
    command.set_defaults(action=report)
    options = parser.parse_args()
    options.action(options)


if __name__ == "__main__":
    main()
