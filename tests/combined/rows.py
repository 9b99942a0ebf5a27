"""The model's changes as the fields of messages and the rows of tables."""

from tests.model.deployment import Change
from tests.model.events import Event
from tests.model.feed import DEFAULT_EXTRA, RowChange


def buyer(person: int) -> str:
    return f"buyer-{person}"


def fields_of(change: Change) -> dict[str, object]:
    """Return the fields that every kind of change has."""
    return {
        "id": change.key,
        "buyer": buyer(change.person),
        "secret": change.secret,
        "amount": change.amount,
        "is_deletion": change.is_deletion,
        **{f"extra{index}": index + change.number for index in range(change.extras)},
    }


def order_fields(change: Change) -> dict[str, object]:
    """Return a change as an item of an order, which is also its row in a target."""
    return {**fields_of(change), "quantity": change.quantity}


def event_fields(event: Event) -> dict[str, object]:
    """Return an event's body, which is also its row, apart from the types."""
    amount = event.amount + 0.5 if event.has_fraction else event.amount
    code = f"A-{event.number}" if event.has_text else event.number
    return {"number": event.number, **fields_of(event), "amount": amount, "code": code}


def columns_of(row: RowChange, extras: int) -> dict[str, object]:
    """Return a source table's row at a time when the table has `extras` added columns."""
    own = {name: value for name, value in fields_of(row).items() if name != "is_deletion"}
    return own | {f"extra{index}": DEFAULT_EXTRA for index in range(row.extras, extras)}
