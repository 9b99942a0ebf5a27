"""A filter class as version 0.1 stored it."""

from pipelines.consume import Message


class NotSkipped:
    def match(self, message: Message, context: object) -> bool:
        return isinstance(message, Message) and message.body != b"skipped"
