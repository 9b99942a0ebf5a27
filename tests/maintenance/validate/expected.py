"""Sample user expectations for message content."""

from typing import Any

from pyspark.sql import Column
from pyspark.sql import functions as F


def columns() -> dict[str, Column]:
    return {
        "an order has a body": F.length("body_text") > 0,
        "an order has two keys": F.size("keys") == 2,
    }


def suite() -> Any:
    import great_expectations as gx
    import great_expectations.expectations as gxe

    return gx.ExpectationSuite(
        "orders",
        expectations=[
            gxe.ExpectColumnValueLengthsToBeBetween(
                column="body_text", max_value=510, severity="critical", description="orders are short"
            ),
            gxe.ExpectColumnValuesToBeInSet(column="tags", value_set=["t"]),
        ],
    )


def of_a_table() -> Any:
    import great_expectations as gx
    import great_expectations.expectations as gxe

    length, count = gxe.ExpectColumnValueLengthsToBeBetween, gxe.ExpectTableRowCountToBeBetween
    return gx.ExpectationSuite(
        "orders",
        expectations=[
            length(column="body_text", min_value=1, mostly=0.95, description="most orders have a body"),
            length(column="body_text", max_value=510, mostly=0.95, description="nearly all orders are short"),
            count(min_value=20, max_value=20, description="there are 20 orders"),
            count(min_value=21, description="there are many orders"),
        ],
    )


def conditional() -> Any:
    import great_expectations as gx
    import great_expectations.expectations as gxe
    from great_expectations.expectations.row_conditions import Column as Field

    tagged = gxe.ExpectColumnValuesToNotBeNull(column="tags", row_condition=Field("flag") == 0)
    return gx.ExpectationSuite("orders", expectations=[tagged])


def nothing() -> int:
    return 7


def misspelt() -> dict[str, Column]:
    return {"an order has a body": F.col("body_txt").isNotNull()}


def of_numbers() -> dict[str, Column]:
    return {"a body is a number": F.col("body_text").cast("int") > 0}


def raising() -> dict[str, Column]:
    raise OSError("the schema registry cannot be reached")
