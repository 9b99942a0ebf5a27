"""Versioned JSON, Avro and Protobuf schemas of message bodies, and the typed topic views built from them."""
