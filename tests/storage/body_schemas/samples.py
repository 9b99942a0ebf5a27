"""Schemas, and bodies encoded without Spark."""

import json

from google.protobuf import message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet


def avro_record(name, **fields):
    return {
        "type": "record",
        "name": name,
        "fields": [{"name": key, "type": kind} for key, kind in fields.items()],
    }


def avro_schema(**fields):
    return json.dumps(avro_record("Order", **fields))


def avro_body(*values):
    """Encode non-negative numbers and ASCII strings."""
    return b"".join(
        varint(2 * value) if isinstance(value, int) else varint(2 * len(value)) + value.encode()
        for value in values
    )


def varint(number):
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + varint(number // 128)


def descriptor_set(**fields):
    """Describe the proto3 message shop.Order, whose fields are numbered in the order given."""
    descriptors = FileDescriptorSet()
    message = descriptors.file.add(name="order.proto", package="shop", syntax="proto3").message_type.add(
        name="Order"
    )
    for number, (name, kind) in enumerate(fields.items(), start=1):
        message.field.add(
            name=name, number=number, type=f"TYPE_{kind.upper()}", label=FieldDescriptorProto.LABEL_OPTIONAL
        )
    return descriptors.SerializeToString()


def protobuf_body(descriptors, **values):
    classes = message_factory.GetMessages(FileDescriptorSet.FromString(descriptors).file)
    return classes["shop.Order"](**values).SerializeToString()
