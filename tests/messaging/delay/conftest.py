"""The two ways in which claims on due rows are looked up."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from commitlake.pipelines.messaging.delay import deliver


@pytest.fixture(params=["few", "many"])
def both_claim_lookups(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run a test with both claim lookups: the one for few due rows and the one for many."""
    with patch.object(
        deliver,
        "SEPARATE_CLAIM_LOOKUP_ROWS",
        0 if request.param == "many" else deliver.SEPARATE_CLAIM_LOOKUP_ROWS,
    ):  # a test may undo its monkeypatch
        yield
