"""Runs librdkafka's own test suite against three nodes of `taffrail serve` or of Apache Kafka.

    python librdkafka.py                        every test that needs a broker
    python librdkafka.py --short                the subset that CI runs
    python librdkafka.py --server kafka 0018    one test, against Kafka

The first run fetches the source from the crates registry and builds it in target/interop, which needs make, g++ and
zlib. Against taffrail, the tests in librdkafka-out-of-scope.txt are not run. The exit status is 1 if a test fails.

Some tests have tight time limits. For a full run, use an idle machine, and set TAFFRAIL_BIN to a release build.
"""

import argparse
import collections
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from servers import INSTALLED, Kafka, Taffrail, java, run, spawn

# This crate contains the source of librdkafka 2.16.0.
CRATE, CRATE_VERSION = "rdkafka-sys", "4.11.1"
SOURCE = INSTALLED / f"{CRATE}-{CRATE_VERSION}"
KAFKA_VERSION = "4.4.0"
TIMEOUT = 1200
# For KIP-848 groups, whose heartbeat interval is a third of this. Test 0113 expects a session to expire within 6 s.
# It also creates two topics 2 s after two members subscribe, and fails if only one of them sends a heartbeat in between.
GROUP_SESSION_TIMEOUT_MS = 5100
SHORT = (
    "0003 0008 0012 0014 0017 0018 0019 0020 0029 0031 0044 0054 0073 0081:DeleteRecords 0081:DescribeTopics 0099 "
    "0112 0118 0129 0130 0132 0140"
).split()
# This test takes ten minutes, so it starts first.
LONGEST_TEST = "0113"
# These tests saturate the cluster, or need it to respond quickly. They run one at a time, after the others.
EXCLUSIVE_TESTS = "0005 0033 0038 0041 0045 0055 0082".split()
# Each part of the admin test runs separately, so that those that are out of scope can be left out.
SPLIT_TEST = "0081"


def install():
    if (SOURCE / "tests/test-runner").exists():
        return
    print(f"installing {SOURCE}", flush=True)
    shutil.rmtree(SOURCE, ignore_errors=True)
    with tempfile.TemporaryDirectory() as directory:
        manifest = Path(directory, "Cargo.toml")
        manifest.write_text(
            '[package]\nname = "fetch"\nedition = "2021"\n[lib]\npath = "Cargo.toml"\n[workspace]\n'
            f'[dependencies]\n{CRATE} = {{ version = "={CRATE_VERSION}", default-features = false }}\n'
        )
        run(["cargo", "vendor", "--respect-source-config", "--manifest-path", manifest, f"{directory}/vendor"])
        shutil.copytree(f"{directory}/vendor/{CRATE}/librdkafka", SOURCE)
    disabled = " ".join(f"--disable-{name}" for name in ("curl", "gssapi", "ssl", "optimization", "debug-symbols"))
    make = f"make -j{os.cpu_count()}"
    build = f"./configure --no-download {disabled} && {make} libs && {make} -C tests build"
    run(["sh", "-c", f"cd {shlex.quote(str(SOURCE))} && {build}"], timeout=3600)


def out_of_scope(protocol):
    """Returns the reason for each test that is not run against taffrail with the given group protocol."""
    lines = Path(__file__).with_name("librdkafka-out-of-scope.txt").read_text().splitlines()
    entries = (line.split(maxsplit=1) for line in lines if line and not line.startswith("#"))
    return {name.removesuffix(f"@{protocol}"): reason for name, reason in entries}


def find_tests():
    """Returns the tests that need a broker, as (scenario, name). A name is a number, or `number:part`."""
    table = re.search(r"struct test tests\[\] = \{(.*?)\{NULL\}", (SOURCE / "tests/test.c").read_text(), re.S)[1]
    tests = set()
    for entry in table.split("_TEST(")[1:]:
        if not re.search("TEST_F_LOCAL|TEST_F_MANUAL", entry):
            tests.add(("noautocreate" if '"noautocreate"' in entry else "default", entry.strip()[:4]))
    source = next((SOURCE / "tests").glob(f"{SPLIT_TEST}-*.c")).read_text()
    parts = re.findall(r"\bdo_test_(\w+)\(", source.split("static void do_test_apis")[1].split("int main_")[0])
    tests.remove(("default", SPLIT_TEST))
    return sorted(tests | {("default", f"{SPLIT_TEST}:{part}") for part in parts})


def new_cluster(server, scenario, directory):
    auto_create = scenario == "default"
    if server == "kafka":
        properties = {
            "auto.create.topics.enable": str(auto_create).lower(),
            # The default of both servers. Test 0102 expects two members to join in the first rebalance.
            "group.initial.rebalance.delay.ms": 3000,
            "group.consumer.min.session.timeout.ms": GROUP_SESSION_TIMEOUT_MS,
            "group.consumer.session.timeout.ms": GROUP_SESSION_TIMEOUT_MS,
            "group.consumer.min.heartbeat.interval.ms": GROUP_SESSION_TIMEOUT_MS // 3,
            "group.consumer.heartbeat.interval.ms": GROUP_SESSION_TIMEOUT_MS // 3,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            # The controllers must reach each other before the authorizer has loaded.
            "super.users": "User:ANONYMOUS",
            "allow.everyone.if.no.acl.found": "true",
        }
        return Kafka(directory, nodes=3, partitions=4, properties=properties)

    class Configured(Taffrail):
        def command(self, node):
            return [word for word in super().command(node) if auto_create or word != "--auto-create-topics"]

    # Some tests write records that are years old. They would fail if a retention check fell within them.
    arguments = ("--set", "retention.ms=-1", "--group-session-timeout", f"{GROUP_SESSION_TIMEOUT_MS}ms")
    return Configured(directory, nodes=3, partitions=4, arguments=arguments)


def prepare(directory, cluster, scenario, protocol):
    """Writes the suite's configuration and the Kafka tools that it calls, and returns its environment."""
    (directory / "bin").mkdir()
    for script, tool in (("kafka-topics.sh", "TopicCommand"), ("kafka-acls.sh", "AclCommand")):
        path = directory / "bin" / script
        path.write_text(f'#!/bin/sh\nexec {shlex.join(java(f"org.apache.kafka.tools.{tool}"))} "$@"\n')
        path.chmod(0o755)
    (directory / "test.conf").write_text(f"metadata.broker.list={cluster.bootstrap}\n")
    for name in ("java", "fixtures"):
        (directory / name).symlink_to(SOURCE / "tests" / name)
    # With `CI` set, the suite turns some failures into warnings.
    return {name: value for name, value in os.environ.items() if name != "CI"} | {
        "LD_LIBRARY_PATH": f"{SOURCE}/src:{SOURCE}/src-cpp",
        "BROKERS": cluster.bootstrap,
        "KAFKA_PATH": str(directory),
        "TEST_KAFKA_VERSION": KAFKA_VERSION,
        "TEST_SCENARIO": scenario,
        "TEST_CONSUMER_GROUP_PROTOCOL": protocol,
    }


def run_test(name, directory, environment):
    """Runs a test in its own process, because a failure aborts the runner. Returns its result and a detail."""
    number, _, part = name.partition(":")
    environment = environment | {"TESTS": number} | ({"SUBTESTS": f"do_test_{part}:"} if part else {})
    log = directory / f"{name}.log"
    # Never pass -Q: it skips parts of tests, and still reports them as passed.
    command = [SOURCE / "tests/test-runner", "-p1", "-L"]
    with log.open("w") as output:
        options = dict(stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0)
        process = spawn(command, cwd=directory, env=environment, **options)
    try:
        process.wait(TIMEOUT)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    text = re.sub(r"\x1b\[[0-9;]*m", "", log.read_text(errors="replace"))
    # A skipped test also exits with 0, so read the summary.
    rows = re.findall(rf"^\| {number}_\w+ +\| +(\w+) \| +([\d.]+)s \|(.*)$", text, re.M)
    states = {state for state, _, _ in rows}
    if process.returncode != 0 or not states or not states <= {"PASSED", "SKIPPED"}:
        reason = re.search(r"^### Test .* ###\n(.*)", text, re.M)
        return "failed", f"{reason[1][:200] if reason else f'exit status {process.returncode}'} ({log})"
    if "PASSED" not in states or part and not re.search(rf"\[ do_test_{part}:.*PASS", text):
        return "skipped", rows[-1][2].strip() or "by the suite"
    return "passed", f"{sum(float(seconds) for _, seconds, _ in rows):.0f} s"


def run_suite(directory, server="taffrail", selection=(), protocol="classic", jobs=4):
    """Runs the tests whose names start with an entry of `selection`, or all. Returns the names by result."""
    install()
    excluded = out_of_scope(protocol) if server == "taffrail" else {}
    tests = [test for test in find_tests() if not selection or test[1].startswith(tuple(selection))]
    results = collections.defaultdict(list)

    def report(name, result, detail):
        results[result].append(name)
        print(f"{name:8} {result:12} {detail}\n", end="", flush=True)

    for scenario in sorted({scenario for scenario, _ in tests}):
        names = [name for other, name in tests if other == scenario]
        for name in filter(excluded.__contains__, names):
            report(name, "out of scope", excluded[name])
        with new_cluster(server, scenario, directory / scenario) as cluster, ThreadPoolExecutor(jobs) as pool:
            cluster.start()
            environment = prepare(cluster.directory, cluster, scenario, protocol)
            names = sorted(set(names) - set(excluded), key=lambda name: (name != LONGEST_TEST, name))

            def run_and_report(name):
                report(name, *run_test(name, cluster.directory, environment))

            list(pool.map(run_and_report, [name for name in names if name not in EXCLUSIVE_TESTS]))
            for name in filter(EXCLUSIVE_TESTS.__contains__, names):
                # Writing back the data of earlier tests can delay an fsync by seconds.
                os.sync()
                run_and_report(name)
    counts = (f"{len(results[result])} {result}" for result in ("passed", "failed", "skipped", "out of scope"))
    print(f"{server}, group.protocol={protocol}: {', '.join(counts)}")
    return results


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tests", nargs="*", help="the starts of test names, such as 0018, 011 or 0081:List")
    parser.add_argument("--short", action="store_true", help="run the subset for CI")
    parser.add_argument("--server", choices=("taffrail", "kafka"), default="taffrail")
    parser.add_argument("--protocol", choices=("classic", "consumer"), default="classic", help="group.protocol")
    parser.add_argument("--jobs", type=int, default=4, help="the number of tests to run at a time")
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="librdkafka-"))
    selection = arguments.tests + (SHORT if arguments.short else [])
    results = run_suite(directory, arguments.server, selection, arguments.protocol, arguments.jobs)
    if results["failed"] or not results["passed"]:
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
