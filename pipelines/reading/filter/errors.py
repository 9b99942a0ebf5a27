"""The error raised for an invalid filter expression."""

from commitlake.pipelines.errors import BadInput


class FilterSyntaxError(BadInput):
    """A filter expression is invalid under RocketMQ's grammar. The message gives the position and what was expected."""

    code = "FILTER_SYNTAX"
