"""A filter class that is uploaded to the store."""

from commitlake import Message


class NotSkipped:
    def match(self, message: Message, context: object) -> bool:
        return isinstance(message, Message) and message.body != b"skipped"
