"""A unique topic as a list of messages. It is written from the manual and imports nothing of the project."""

from dataclasses import dataclass, field


@dataclass
class Accepted:
    """A message that the topic has accepted, or without a body, a cancellation that holds its key.

    Attributes:
        marks: Its tag and its absolute due time, which a repeat must have too.
        state: waiting, open, arrived or gone.
        time_ms: When it arrived in the topic, or when it is due.
        put_ms: The time of its input.
    """

    key: str
    body: str | None
    marks: tuple
    state: str
    time_ms: int
    put_ms: int
    is_cancelled: bool = False


@dataclass
class UniqueTopic:
    """The messages in order of acceptance. No group reads them, and no two inputs have the same time."""

    window_ms: int
    messages: list[Accepted] = field(default_factory=list)

    @property
    def arrived(self) -> list[tuple[str, str]]:
        """The key and body of each message that has reached the topic, even if it is cancelled."""
        return [(each.key, each.body) for each in self.with_state("arrived")]

    def with_state(self, state: str, key: str | None = None) -> list[Accepted]:
        return [each for each in self.messages if each.state == state and key in (None, each.key)]

    def offer(self, row: dict, now_ms: int, is_send: bool) -> str:
        """Return what becomes of a row: appended, duplicates, rejected or cancellation."""
        if "cancel_unique_key" in row:
            self._cancel(row["cancel_unique_key"], now_ms)
            return "cancellation"
        key, body, is_half = row["unique_key"], row["body"], "transaction" in row
        marks = (row.get("tags"), row.get("deliver_at_ms"))
        live = self._committed(key, now_ms) + (self._live("open", key) if is_half else [])
        cancelled = [
            each
            for each in self.messages
            if each.key == key and each.is_cancelled and self._is_recent(each, now_ms)
        ]
        if is_send or any(each.body is None and each.put_ms == now_ms for each in cancelled):
            cancelled = []  # it replaces them
        if any((each.body, each.marks) == (body, marks) for each in live + cancelled):
            return "duplicates"
        if live:
            return "rejected"
        state = "open" if is_half else "waiting"
        time_ms = row.get("deliver_at_ms", now_ms + row.get("delay_ms", 0))
        self.messages.append(message := Accepted(key, body, marks, state, max(time_ms, now_ms), now_ms))
        if cancelled:
            message.state, message.is_cancelled = "gone", True
        elif not is_half and time_ms <= now_ms:
            self._arrive(message, now_ms)
        return "appended"

    def deliver(self, now_ms: int) -> None:
        for each in self.with_state("waiting"):
            if each.time_ms <= now_ms:
                self._arrive(each, now_ms)

    def end(self, message: Accepted, commits: bool, now_ms: int) -> None:
        if commits and (message.is_cancelled or not self._committed(message.key, now_ms)):
            self._arrive(message, now_ms)
        else:
            message.state = "gone"

    def erase(self, key: str) -> None:
        self.messages = [each for each in self.messages if each.key != key]

    def _cancel(self, key: str, now_ms: int) -> None:
        """A timer and an earlier row of the input never arrive. An open transaction still can, as a cancelled message."""
        for each in self.messages:
            if each.key == key and each.state != "gone":
                each.is_cancelled = True
                if each.state == "waiting" or each.put_ms == now_ms:
                    each.state = "gone"
        self.messages.append(Accepted(key, None, (), "gone", now_ms, now_ms, is_cancelled=True))

    def _live(self, state: str, key: str) -> list[Accepted]:
        return [each for each in self.with_state(state, key) if not each.is_cancelled]

    def _committed(self, key: str, now_ms: int) -> list[Accepted]:
        arrived = [each for each in self._live("arrived", key) if self._is_recent(each, now_ms)]
        return self._live("waiting", key) + arrived

    def _is_recent(self, message: Accepted, now_ms: int) -> bool:
        return now_ms - message.time_ms < self.window_ms

    def _arrive(self, message: Accepted, now_ms: int) -> None:
        message.state, message.time_ms = "arrived", now_ms
