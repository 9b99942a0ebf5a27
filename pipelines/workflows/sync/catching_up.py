"""Decide in which round `sync` says that the tables have caught up."""

from dataclasses import dataclass


@dataclass
class CatchUp:
    """A busy source starts a refresh in every round, so it is enough that those of the previous round have ended.

    Attributes:
        is_announced: Whether a round has said so since the last failure.
        timely_rounds: How many rounds in a row began with no refresh running, and left no backlog or load.
    """

    is_announced: bool = False
    timely_rounds: int = 0

    def begin_round(self, is_busy: bool) -> None:
        self.timely_rounds = 0 if is_busy else self.timely_rounds + 1

    def end_round(self, is_behind: bool, is_busy: bool) -> bool:
        """Return whether to say it now."""
        if is_behind:
            self.timely_rounds = 0
        elif not self.is_announced and (self.timely_rounds > 1 or not is_busy):
            self.is_announced = True
            return True
        return False
