"""The claim of a cancellation, which names its group: `cancel:GROUP`, or `cancel` for every group."""

# The `purpose` of the log rows that `cancel` appends, and the start of their claims.
CANCEL = "cancel"
IS_CANCELLATION_SQL = f"startswith(claim, '{CANCEL}')"
# Null if the cancellation applies to every group.
CANCELLED_GROUP_SQL = f"nullif(substring(claim, {len(CANCEL) + 2}), '')"
# `cancel_claim` of the column `group`.
CANCEL_CLAIM_SQL = f"concat_ws(':', '{CANCEL}', `group`)"


def cancel_claim(group: str | None) -> str:
    """Return the claim that cancels a message in one group, or in all for None.

    >>> cancel_claim("billing"), cancel_claim(None)
    ('cancel:billing', 'cancel')
    """
    return CANCEL if group is None else f"{CANCEL}:{group}"
