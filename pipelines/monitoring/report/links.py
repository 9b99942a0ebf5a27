"""Addresses of the message browser, to which a served report links."""

from urllib.parse import urlencode


def search_link(**parameters: str | int | None) -> str:
    """Return the address of a search, without the parameters that are None.

    >>> search_link(topic="%DLQ%shipping", group=None)
    '/search?topic=%25DLQ%25shipping'
    """
    return f"/search?{urlencode({name: value for name, value in parameters.items() if value is not None})}"


def message_link(physical_offset: int) -> str:
    """Return the address of a message's page."""
    return f"/message?offset={physical_offset}"
