#!/usr/bin/env python3
"""Prints what taffrail costs the application that embeds it. Needs Linux and an idle machine.

Each program in this folder is built from scratch as a package of its own, with Cargo's default release profile, and
stripped. It writes and reads a record, and is then measured while it idles. A log has one topic of four partitions, a
producer and a waiting consumer. For the cluster, each figure is the highest of its three processes.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SETTLING_SECONDS = 10
IDLE_SECONDS = 30
# The label, the program, the Cargo features and the number of processes.
ROWS = {
    "engine": ("One `Partition`, no features", "engine.rs", [], 1),
    "log": ("Standalone, `log`", "standalone.rs", ["log"], 1),
    "default": ("Standalone, default features", "standalone.rs", ["default"], 1),
    "node": ("Cluster node, `raft` and `tcp`", "node.rs", ["raft", "tcp"], 3),
}


def create_package(package, program, features):
    (package / "Cargo.toml").write_text(f"""
        package = {{ name = "host", edition = "2024" }}
        bin = [{{ name = "host", path = "{ROOT}/benches/cost/{program}" }}]
        dependencies.taffrail = {{ path = "{ROOT}", default-features = false, features = {features} }}
        profile.release.strip = true
        workspace = {{}}
    """)
    shutil.copy(ROOT / "Cargo.lock", package)


def count_dependencies(package):
    """Counts the crates that are compiled, apart from the program and taffrail."""
    tree = subprocess.check_output(["cargo", "tree", "--quiet", "--prefix=none"], cwd=package, text=True)
    return len({tuple(line.split()[:2]) for line in tree.splitlines()}) - 2


def build(package):
    """Returns the binary, and the CPU seconds that it took to build."""
    before = os.times()
    environment = os.environ | {"CARGO_INCREMENTAL": "0", "CARGO_TARGET_DIR": "target", "RUSTC_WRAPPER": ""}
    subprocess.run(["cargo", "build", "--quiet", "--release"], cwd=package, env=environment, check=True)
    after = os.times()
    seconds = after.children_user + after.children_system - before.children_user - before.children_system
    return package / "target/release/host", seconds


def cpu_seconds(process):
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def usage(process, cpu_before):
    """Returns the threads, the descriptors, the resident MiB and the percentage of a core."""
    if process.poll() is not None:
        raise SystemExit("the program exited while it was measured")
    status = dict(line.split(":", 1) for line in Path(f"/proc/{process.pid}/status").read_text().splitlines())
    descriptors = len(os.listdir(f"/proc/{process.pid}/fd"))
    cpu = (cpu_seconds(process) - cpu_before) / IDLE_SECONDS * 100
    return int(status["Threads"]), descriptors, int(status["VmRSS"].split()[0]) / 1024, cpu


def measure_idle(binary, count):
    with ExitStack() as stack:
        processes = []
        for node in range(1, count + 1):
            directory = stack.enter_context(tempfile.TemporaryDirectory())
            process = stack.enter_context(subprocess.Popen([binary, str(node)], cwd=directory, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            processes.append(process)
        for process in processes:
            if process.stdout.readline() != b"ready\n":
                raise SystemExit("the program failed to start")
        time.sleep(SETTLING_SECONDS)
        cpu_before = [cpu_seconds(process) for process in processes]
        time.sleep(IDLE_SECONDS)
        return [max(values) for values in zip(*map(usage, processes, cpu_before))]


def print_row(label, program, features, count):
    with tempfile.TemporaryDirectory() as directory:
        package = Path(directory)
        create_package(package, program, features)
        dependencies = count_dependencies(package)
        binary, seconds = build(package)
        size = binary.stat().st_size / 2**20
        threads, descriptors, memory, cpu = measure_idle(binary, count)
    print(f"| {label} | {seconds / 60:.1f} | {dependencies} | {size:.1f} MiB ", end="")
    print(f"| {threads} | {descriptors} | {memory:.0f} MiB | {cpu:.1f} % |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--row", action="append", choices=ROWS, help="measure only this row; can be repeated")
    names = parser.parse_args().row or ROWS
    print("| Program | Build, CPU minutes | Dependencies | Binary | Threads | Descriptors | Memory | Idle CPU |")
    print("|---|--:|--:|--:|--:|--:|--:|--:|")
    for name in names:
        print_row(*ROWS[name])


if __name__ == "__main__":
    main()
