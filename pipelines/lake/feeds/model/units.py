"""The four kinds of number that order a feed's messages. The type checker rejects one used as another."""

from typing import Any, Final, NewType

# A physical offset in the commit log.
Offset = NewType("Offset", int)
# A change's place in the order in which the database made its changes.
SourcePosition = NewType("SourcePosition", int)
# When the producer sent a message. `stamps.py` describes Canal's; Debezium's is a time in microseconds.
Stamp = NewType("Stamp", int)
# The database's time, in epoch milliseconds.
SourceMs = NewType("SourceMs", int)

# Precedes every value of each kind.
NEVER: Final[Any] = -1
LOG_START, NO_STAMP, NO_TIME = Offset(0), Stamp(0), SourceMs(0)
