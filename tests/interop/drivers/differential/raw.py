"""Sends requests without the checks of a client library, encoded according to the schemas in Kafka's jar.

A message is a dict with Kafka's field names. Fields that are missing get their defaults, and those that the version
lacks are ignored. Tagged fields are neither sent nor returned.
"""

import functools
import io
import json
import re
import socket
import zipfile

from servers import INSTALLED

INTEGER_BYTES = {"bool": 1, "int8": 1, "int16": 2, "int32": 4, "int64": 8}


@functools.cache
def schema(message):
    with zipfile.ZipFile(next(INSTALLED.glob("libs/kafka-clients-*.jar"))) as jar:
        text = jar.read(f"common/message/{message}.json").decode()
    return json.loads(re.sub(r"(?m)^\s*//.*", "", text))


@functools.cache
def versions(text):
    """Parses a range of versions, such as `3`, `0-7`, `2+` or `none`."""
    if text == "none":
        return range(0)
    bounds = text.replace("+", "-32767").split("-")
    return range(int(bounds[0]), int(bounds[-1]) + 1)


def integer(value, size):
    return value.to_bytes(size, "big", signed=True)


def varint(value):
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def read_integer(source, size):
    return int.from_bytes(source.read(size), "big", signed=True)


def read_varint(source):
    [byte] = source.read(1)
    return byte if byte < 128 else byte & 127 | read_varint(source) << 7


def default(field):
    text = str(field.get("default", ""))
    if text == "null":
        return None
    if field["type"] == "bool":
        return text == "true"
    if field["type"] in INTEGER_BYTES:
        return int(text or "0", 0)
    return {"string": text, "bytes": b"", "uuid": bytes(16)}.get(field["type"], [])


class Codec:
    """Encodes and decodes one version of a message."""

    def __init__(self, message, version):
        self.schema = schema(message)
        self.version = version
        self.is_flexible = version in versions(self.schema["flexibleVersions"])
        self.no_tags = b"\0" if self.is_flexible else b""

    def fields(self, type, parent):
        common = {struct["name"]: struct for struct in self.schema.get("commonStructs", [])}
        fields = common.get(type, parent)["fields"]
        return [field for field in fields if self.version in versions(field["versions"]) and "tag" not in field]

    def encode(self, value, type, field):
        if type in INTEGER_BYTES:
            return integer(value, INTEGER_BYTES[type])
        if type == "uuid":
            return value
        if type[0].isupper():
            parts = (self.encode(value.get(child["name"], default(child)), child["type"], child)
                     for child in self.fields(type, field))
            return b"".join(parts) + self.no_tags
        if isinstance(value, str):
            value = value.encode()
        length = -1 if value is None else len(value)
        prefix = varint(length + 1) if self.is_flexible else integer(length, 2 if type == "string" else 4)
        if isinstance(value, list):
            return prefix + b"".join(self.encode(element, type[2:], field) for element in value)
        return prefix + (value or b"")

    def decode(self, source, type, field):
        if type in INTEGER_BYTES:
            return read_integer(source, INTEGER_BYTES[type])
        if type == "uuid":
            return source.read(16)
        if type[0].isupper():
            is_nullable = field["type"] == type and "nullableVersions" in field
            if is_nullable and read_integer(source, 1) < 0:
                return None
            value = {child["name"]: self.decode(source, child["type"], child) for child in self.fields(type, field)}
            self.skip_tags(source)
            return value
        length = read_varint(source) - 1 if self.is_flexible else read_integer(source, 2 if type == "string" else 4)
        if length < 0:
            return None
        if type.startswith("[]"):
            return [self.decode(source, type[2:], field) for _ in range(length)]
        return source.read(length).decode() if type == "string" else source.read(length)

    def skip_tags(self, source):
        for _ in range(read_varint(source) if self.is_flexible else 0):
            read_varint(source)
            source.read(read_varint(source))


def call(address, api, version, request):
    """Sends a request on a new connection. Returns the response, or `None` if the server closes the connection."""
    codec = Codec(f"{api}Request", version)
    header = integer(codec.schema["apiKey"], 2) + integer(version, 2) + integer(0, 4) + b"\0\3raw" + codec.no_tags
    frame = header + codec.encode(request, "Request", codec.schema)
    with socket.create_connection(tuple(address.split(":")), timeout=60) as connection:
        connection.sendall(integer(len(frame), 4) + frame)
        with connection.makefile("rb") as stream:
            response = stream.read(read_integer(stream, 4))
    if not response:
        return None
    source = io.BytesIO(response[4:])
    codec = Codec(f"{api}Response", version)
    codec.skip_tags(source)
    return codec.decode(source, "Response", codec.schema)
