"""Look into groups of exceptions, such as those of `asyncio.TaskGroup`."""


def members_of(failure: BaseException) -> list[BaseException]:
    """Return the exceptions in a group and in its nested groups. Any other exception is its own only member."""
    if isinstance(failure, BaseExceptionGroup):
        return [member for each in failure.exceptions for member in members_of(each)]
    return [failure]
