"""A stored filter class whose imports do not exist gets an error with the remedy."""

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.filter.class_filters import UploadedClass, source_crc, verdicts
from tests.reading.filter.test_class_filters import log_rows

REMEDY = ("`from commitlake import Message`", "`commitlake subscribe --filter-class")


def stored(top_level="", in_match="pass"):
    source = (
        f"{top_level}\nclass All:\n    def match(self, message):\n        {in_match}\n        return True"
    )
    return UploadedClass("orders", "readers", "All", source, source_crc(source))


@pytest.mark.parametrize(
    "statement",
    [
        "from pipelines.consume import Message",
        "from pipelines import consume",
        "from commitlake.pipelines.consume import Message",
    ],
)
def test_missing_module_of_commitlake_names_the_import_and_subscribe(statement):
    with pytest.raises(BadInput) as raised:
        stored(statement).load()
    assert raised.value.code == "USER_CODE_IMPORT_FAILED"
    assert [each for each in REMEDY if each not in str(raised.value)] == []


def test_import_inside_match_names_the_remedy_and_decides_nothing(spark):
    class_filter = stored(in_match="from pipelines.consume import Message").load()
    (verdict,) = verdicts(log_rows(spark, "a"), class_filter, "readers").collect()
    assert (verdict.match, [each for each in REMEDY if each not in verdict.error]) == (None, [])
