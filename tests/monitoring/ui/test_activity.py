"""Report refreshes wait for searches."""

import pytest

from commitlake.pipelines.monitoring.ui.activity import ActiveSearches


def test_idle_only_after_every_search_has_ended():
    searches = ActiveSearches()
    with searches.running():
        with pytest.raises(KeyError), searches.running():
            raise KeyError
        assert not searches.wait_until_idle(0)
    assert searches.wait_until_idle(0)
