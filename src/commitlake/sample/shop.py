"""The demo shop's transaction checker and listener."""

import json

from commitlake import ConsumeStatus, Message, TransactionState

# A real checker would ask the payment provider, or the shop's database.
CHARGED_ORDERS = {1090}
CARRIERS = dict.fromkeys(("DE", "ES", "FR", "NL", "NO"), "road") | {"PE": "air"}


def check_payment(message: Message) -> TransactionState:
    """Commit a payment if the customer was charged, and otherwise roll it back."""
    is_charged = json.loads(message.body)["order_id"] in CHARGED_ORDERS
    return TransactionState.COMMIT if is_charged else TransactionState.ROLLBACK


def ship(message: Message) -> ConsumeStatus:
    """Ship a paid order. A country without a carrier raises KeyError, so its message is retried."""
    order = json.loads(message.body)
    print(f"order {order['order_id']} goes to {order['country']} by {CARRIERS[order['country']]}")
    return ConsumeStatus.CONSUME_SUCCESS
