"""A unique topic as a list of messages. It is written from the manual and imports nothing of the project."""

from dataclasses import dataclass, field


@dataclass
class Accepted:
    """A message that the topic has accepted.

    Attributes:
        marks: Its tag and its absolute due time, which a repeat must have too.
        state: waiting, cancelled, open, arrived or gone.
        time_ms: When it arrived in the topic, or when it is due.
    """

    key: str
    body: str
    marks: tuple
    state: str
    time_ms: int


@dataclass
class UniqueTopic:
    """The messages in order of acceptance, and in `arrived` the key and body of each that has reached the topic."""

    window_ms: int
    messages: list[Accepted] = field(default_factory=list)
    arrived: list[tuple[str, str]] = field(default_factory=list)

    def with_state(self, state: str, key: str | None = None) -> list[Accepted]:
        return [each for each in self.messages if each.state == state and key in (None, each.key)]

    def offer(self, row: dict, now_ms: int, is_send: bool) -> str:
        """Return what becomes of a row: appended, duplicates, rejected or cancellation."""
        if "cancel_unique_key" in row:
            for each in self.with_state("waiting", row["cancel_unique_key"]):
                each.state = "cancelled"
            return "cancellation"
        key, body, is_half = row["unique_key"], row["body"], "transaction" in row
        marks = (row.get("tags"), row.get("deliver_at_ms"))
        live = self._committed(key, now_ms) + (self.with_state("open", key) if is_half else [])
        cancelled = [] if is_send else self._recent("cancelled", key, now_ms)
        if any((each.body, each.marks) == (body, marks) for each in live + cancelled):
            return "duplicates"
        if live:
            return "rejected"
        state = "open" if is_half else "waiting"
        time_ms = row.get("deliver_at_ms", now_ms + row.get("delay_ms", 0))
        self.messages.append(message := Accepted(key, body, marks, state, time_ms))
        if not is_half and time_ms <= now_ms:
            self._arrive(message, now_ms)
        return "appended"

    def deliver(self, now_ms: int) -> None:
        for each in self.with_state("waiting"):
            if each.time_ms <= now_ms:
                self._arrive(each, now_ms)

    def end(self, message: Accepted, commits: bool, now_ms: int) -> None:
        if commits and not self._committed(message.key, now_ms):
            self._arrive(message, now_ms)
        else:
            message.state = "gone"

    def erase(self, key: str) -> None:
        self.messages = [each for each in self.messages if each.key != key]
        self.arrived = [each for each in self.arrived if each[0] != key]

    def _committed(self, key: str, now_ms: int) -> list[Accepted]:
        return self.with_state("waiting", key) + self._recent("arrived", key, now_ms)

    def _recent(self, state: str, key: str, now_ms: int) -> list[Accepted]:
        return [each for each in self.with_state(state, key) if now_ms - each.time_ms < self.window_ms]

    def _arrive(self, message: Accepted, now_ms: int) -> None:
        message.state, message.time_ms = "arrived", now_ms
        self.arrived.append((message.key, message.body))
