"""Runs clusters of Apache Kafka and of `taffrail serve` on loopback.

    with Taffrail(directory, nodes=3) as cluster:    # or Kafka(...)
        cluster.start()
        print(cluster.bootstrap)
        cluster.kill(2)
        cluster.start(2)

Leaving the block kills the nodes. On Linux, they also die if this process is killed.

Environment variables:

    TAFFRAIL_BIN        the command-line tool (default: target/debug/taffrail)
    INTEROP_FIRST_PORT  the first port to try (default: 23000)
"""

import ctypes
import itertools
import os
import signal
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
INSTALLED = ROOT / "target/interop"
TAFFRAIL = Path(os.environ.get("TAFFRAIL_BIN", ROOT / "target/debug/taffrail")).resolve()
SOAK = os.environ.get("TEST_SCALE") == "soak"
SEED = int(os.environ.get("TEST_SEED", 0))
# These options make a short run much cheaper, and a long one slower.
QUICK_JVM = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
CLUSTER_ID = "ASNFZ4mrze_-3LqYdlQyEA"

_PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else None
_ports = itertools.count(int(os.environ.get("INTEROP_FIRST_PORT", 23000)))


def java(main_class, *arguments, jvm=QUICK_JVM, log_level="warn", jars="libs"):
    """Returns the command that runs one of Kafka's classes, or one of those in `clients`."""
    class_path = f"{INSTALLED}/classes:{INSTALLED}/{jars}/*"
    logging = [f"-Dorg.slf4j.simpleLogger.{option}" for option in (f"defaultLogLevel={log_level}", "showDateTime=true")]
    return ["java", *jvm, *logging, "-cp", class_path, main_class, *arguments]


def spawn(command, **options):
    """Starts a process. On Linux, it is killed when the calling thread ends."""
    preexec_fn = _prctl and (lambda: _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL))
    return subprocess.Popen([str(word) for word in command], preexec_fn=preexec_fn, text=True, **options)


def run(command, input="", timeout=120):
    """Runs a command that must succeed, and returns its stdout."""
    with spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            stdout, stderr = process.communicate(input, timeout)
        finally:
            process.kill()
    if process.returncode != 0:
        raise RuntimeError(f"{process.args} exited with {process.returncode}:\n{stdout[-3000:]}\n{stderr[-3000:]}")
    return stdout


def wait_until(description, condition, timeout=120, interval=0.1):
    """Calls `condition` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}")
        time.sleep(interval)
    return value


def free_address():
    for port in _ports:
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return f"127.0.0.1:{port}"


@dataclass
class Node:
    id: int
    directory: Path
    log_file: Path  # stdout and stderr of the latest start
    address: str  # for clients
    peer_address: str  # for other taffrail nodes, or of the Kafka controller
    process: subprocess.Popen | None = None


class Cluster:
    """Nodes with the ids 1 to `nodes`. They create topics automatically, with `partitions` partitions."""

    name: str
    ready_message: str
    # How long the controller waits before it moves the leaders of a silent node. Set it before `start`.
    session_timeout_ms = 4000

    def __init__(self, directory, nodes=1, partitions=1):
        self.directory = Path(directory)
        self.directory.mkdir(parents=True, exist_ok=True)
        self.partitions = partitions
        self.replication_factor = min(nodes, 3)
        self.nodes = {}
        for id in range(1, nodes + 1):
            path = self.directory / f"node-{id}"
            self.nodes[id] = Node(id, path, path.with_suffix(".out"), free_address(), free_address())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    @property
    def bootstrap(self):
        return ",".join(node.address for node in self.nodes.values())

    def start(self, *ids):
        """Starts the given nodes, or all, and waits until they serve clients. Formats new directories first."""
        nodes = self._select(ids)
        self.format(*ids)
        for node in nodes:
            with node.log_file.open("w") as output:
                node.process = spawn(self.command(node), stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        for node in nodes:
            wait_until(f"{node.log_file} reports the start", lambda: self._is_ready(node), interval=0.005)

    def stop(self, *ids):
        """Shuts the given nodes down cleanly, or all, starting with the last."""
        for node in reversed(self._select(ids)):
            self._signal(node, signal.SIGTERM)

    def kill(self, *ids):
        for node in self._select(ids):
            self._signal(node, signal.SIGKILL)

    def cpu_seconds(self):
        """Returns the CPU time that the running nodes have used. Needs Linux."""
        stats = (Path(f"/proc/{node.process.pid}/stat").read_text().split() for node in self.nodes.values())
        return sum(int(fields[13]) + int(fields[14]) for fields in stats) / os.sysconf("SC_CLK_TCK")

    def format(self, *ids):
        pass

    def command(self, node):
        raise NotImplementedError

    def _select(self, ids):
        return [self.nodes[id] for id in ids or self.nodes]

    def _is_ready(self, node):
        output = node.log_file.read_text()
        if node.process.poll() is not None:
            raise RuntimeError(f"node {node.id} exited with {node.process.returncode}:\n{output[-5000:]}")
        return self.ready_message in output

    def _signal(self, node, number):
        if node.process:
            node.process.send_signal(number)
            node.process.wait(timeout=120)
            node.process = None


class Taffrail(Cluster):
    """One node is a standalone log, whose broker id is 0. `arguments` are added to `taffrail serve`."""

    name = "taffrail"
    ready_message = "listening on"

    def __init__(self, directory, nodes=1, partitions=1, arguments=()):
        super().__init__(directory, nodes, partitions)
        self.arguments = arguments

    def command(self, node):
        command = [TAFFRAIL, "serve", node.directory, "--listen", node.address, *self.arguments]
        command += ["--auto-create-topics", "--partitions", self.partitions]
        if len(self.nodes) > 1:
            peers = ",".join(f"{peer.id}={peer.peer_address}" for peer in self.nodes.values())
            command += ["--node-id", node.id, "--peers", peers, "--format"]
            command += ["--session-timeout", f"{self.session_timeout_ms}ms"]
        return command


class Kafka(Cluster):
    """Every node is a broker and a controller. `properties` are added to `server.properties`.

    With `dynamic_quorum`, node 1 is formatted as the only voter, and the others join when they start.
    """

    name = "kafka"
    ready_message = "Kafka Server started"

    def __init__(self, directory, nodes=1, partitions=1, properties=None, dynamic_quorum=False, jvm=QUICK_JVM):
        super().__init__(directory, nodes, partitions)
        self.dynamic_quorum = dynamic_quorum
        self.jvm = ("-Xmx1g", *jvm)
        self.properties = properties or {}

    def format(self, *ids):
        for node in self._select(ids):
            lines = (f"{name}={value}\n" for name, value in (self._properties(node) | self.properties).items())
            node.directory.with_suffix(".properties").write_text("".join(lines))
            if not node.directory.exists():
                quorum = ["--standalone" if node.id == 1 else "--no-initial-controllers"] if self.dynamic_quorum else []
                properties = node.directory.with_suffix(".properties")
                run(java("kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", properties, *quorum))

    def command(self, node):
        return java("kafka.Kafka", node.directory.with_suffix(".properties"), jvm=self.jvm, log_level="info")

    def _properties(self, node):
        min_isr = 2 if self.replication_factor == 3 else 1
        properties = {
            "process.roles": "broker,controller",
            "node.id": node.id,
            "log.dirs": node.directory,
            "listeners": f"PLAINTEXT://{node.address},CONTROLLER://{node.peer_address}",
            "controller.listener.names": "CONTROLLER",
            "num.partitions": self.partitions,
            "default.replication.factor": self.replication_factor,
            "min.insync.replicas": min_isr,
            "offsets.topic.replication.factor": self.replication_factor,
            "transaction.state.log.replication.factor": self.replication_factor,
            "transaction.state.log.min.isr": min_isr,
            "group.initial.rebalance.delay.ms": 0,
            "broker.session.timeout.ms": self.session_timeout_ms,
            "broker.heartbeat.interval.ms": self.session_timeout_ms // 4,
        }
        peers = self.nodes.values()
        if self.dynamic_quorum:
            properties["controller.quorum.bootstrap.servers"] = ",".join(peer.peer_address for peer in peers)
            properties["controller.quorum.auto.join.enable"] = "true"
        else:
            properties["controller.quorum.voters"] = ",".join(f"{peer.id}@{peer.peer_address}" for peer in peers)
        return properties


SERVERS = {server.name: server for server in (Taffrail, Kafka)}
