"""An Avro schema for the official client that needs no Avro library."""

from typing import Any

import _pulsar
import pulsar


class Avro(pulsar.schema.Schema):
    """Declares a definition, and passes bytes through."""

    def __init__(self, record: dict[str, Any]) -> None:
        super().__init__(bytes, _pulsar.SchemaType.AVRO, record, "AVRO")

    def encode(self, data: bytes) -> bytes:
        return data

    decode = encode
