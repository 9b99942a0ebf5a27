import pytest

pytest.register_assert_rewrite("tests.replication.replicate.rejoined")
