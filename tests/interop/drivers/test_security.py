"""Connects real clients to `taffrail serve` with passwords and certificates."""

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, ScramMechanism, UserScramCredentialDeletion

from servers import ROOT, Taffrail, java, run, wait_until
from support import TIMEOUT, producer, send, taffrail

CERTIFICATES = ROOT / "tests/data/tls"
SERVER_TLS = ["--tls-cert", CERTIFICATES / "node-0.pem", "--tls-key", CERTIFICATES / "node-0.key"]
# The certificates are not for 127.0.0.1.
CLIENT_TLS = {"ssl.ca.location": str(CERTIFICATES / "ca.pem"), "ssl.endpoint.identification.algorithm": "none"}
# SCRAM must escape this name.
USER = "ann=a,b"
LIST_TOPICS = ["org.apache.kafka.tools.TopicCommand", "--list"]


def secure_cluster(directory, nodes=1):
    taffrail("users", "set", directory / "users", USER, input="secret\n")
    # There are no certificates for all of the node ids, so the nodes do not authenticate each other.
    arguments = [*SERVER_TLS, "--users", directory / "users", "--admin", USER, "--insecure"]
    return Taffrail(directory, nodes, arguments=arguments)


def login(mechanism, user=USER, password="secret"):
    credentials = {"sasl.mechanism": mechanism, "sasl.username": user, "sasl.password": password}
    return {"security.protocol": "SASL_SSL", **CLIENT_TLS, **credentials}


def java_login(mechanism):
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    jaas = f'{module} required username="{USER}" password="secret";'
    return {"security.protocol": "SASL_SSL", "sasl.mechanism": mechanism, "sasl.jaas.config": jaas}


def java_tool(cluster, settings, main_class, *arguments):
    """Runs one of Kafka's tools with TLS 1.2."""
    tls = {"ssl.truststore.type": "PEM", "ssl.truststore.location": CERTIFICATES / "ca.pem"}
    tls |= {"ssl.endpoint.identification.algorithm": "", "ssl.enabled.protocols": "TLSv1.2"}
    config = cluster.directory / "client.properties"
    config.write_text("".join(f"{name}={value}\n" for name, value in (tls | settings).items()))
    return run(java(main_class, "--bootstrap-server", cluster.bootstrap, "--command-config", config, *arguments))


def assert_login_fails(cluster, settings):
    def is_refused():
        errors = []
        client = AdminClient({"bootstrap.servers": cluster.bootstrap, "error_cb": errors.append, **settings})
        client.poll(5)
        return any("invalid user name or password" in error.str() for error in errors)

    wait_until("the login fails", is_refused)


def test_passwords(tmp_path):
    with secure_cluster(tmp_path) as cluster:
        cluster.start()
        for offset, mechanism in enumerate(["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]):
            assert send(producer(cluster, **login(mechanism)), "orders", ["a"]) == [offset]
            assert_login_fails(cluster, login(mechanism, password="wrong"))
        # Distributions link kcat with an older librdkafka, which forms its nonce differently.
        options = [f"-X{name}={value}" for name, value in login("SCRAM-SHA-512").items()]
        assert '"orders"' in run(["kcat", "-L", "-b", cluster.bootstrap, *options])
        assert "orders" in java_tool(cluster, java_login("SCRAM-SHA-256"), *LIST_TOPICS)


def test_client_certificates(tmp_path):
    certificate = CERTIFICATES / "node-1.pem"
    key = CERTIFICATES / "node-1.key"
    with Taffrail(tmp_path, arguments=[*SERVER_TLS, "--tls-client-ca", CERTIFICATES / "ca.pem"]) as cluster:
        cluster.start()
        files = {"ssl.certificate.location": str(certificate), "ssl.key.location": str(key)}
        assert send(producer(cluster, security_protocol="SSL", **CLIENT_TLS, **files), "orders", ["a"]) == [0]

        key_store = tmp_path / "client.pem"
        key_store.write_text(key.read_text() + certificate.read_text())
        settings = {"security.protocol": "SSL", "ssl.keystore.type": "PEM", "ssl.keystore.location": key_store}
        assert "orders" in java_tool(cluster, settings, *LIST_TOPICS)
        with pytest.raises(RuntimeError, match="SSL handshake failed"):
            java_tool(cluster, {"security.protocol": "SSL"}, *LIST_TOPICS)


def test_users_are_managed_with_kafkas_tools(tmp_path):
    with secure_cluster(tmp_path, nodes=3) as cluster:
        cluster.start()

        def configs(*arguments):
            tool = "org.apache.kafka.tools.ConfigCommand"
            entity = ["--entity-type", "users", "--entity-name", "bob"]
            return java_tool(cluster, java_login("SCRAM-SHA-512"), tool, *entity, *arguments)

        def delete_bob(settings):
            client = AdminClient({"bootstrap.servers": cluster.bootstrap, **settings})
            deletion = UserScramCredentialDeletion("bob", ScramMechanism.SCRAM_SHA_512)
            client.alter_user_scram_credentials([deletion])["bob"].result(TIMEOUT)

        configs("--alter", "--add-config", "SCRAM-SHA-512=[iterations=8192,password=other]")
        cluster.kill()
        cluster.start()
        bob = login("SCRAM-SHA-512", "bob", "other")
        assert send(producer(cluster, **bob), "orders", ["a"]) == [0]
        assert configs("--describe").strip().endswith("'bob' are SCRAM-SHA-512=iterations=8192")
        with pytest.raises(KafkaException, match="CLUSTER_AUTHORIZATION_FAILED"):
            delete_bob(bob)
        delete_bob(login("PLAIN"))
        assert_login_fails(cluster, bob)
