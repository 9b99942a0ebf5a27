"""Messages name a method's arguments when it is called from Python."""

import pytest

import commitlake
from commitlake.api.argument_names import with_argument_names


@pytest.mark.parametrize(
    ("message", "parameters", "expected"),
    [
        ("Pass --batch-id.", ["batch_id"], "Pass `batch_id`."),
        ("--from or --from-offset", ["source", "from_offset"], "`source` or `from_offset`"),
        (
            "The file's bytes need --encoding.",
            ["input_options"],
            "The file's bytes need `input_options.encoding`.",
        ),
        ("Repeat with --debug.", ["topic"], "Repeat with --debug."),
        ("Run `commitlake tail --topic T`.", ["topic"], "Run `commitlake tail --topic T`."),
        (
            "Found '--topic' in a--topic or /x/--topic.",
            ["topic"],
            "Found '--topic' in a--topic or /x/--topic.",
        ),
    ],
)
def test_options_become_arguments(message, parameters, expected):
    assert with_argument_names(message, parameters) == expected


def test_method_error_names_its_arguments(store, tmp_path):
    with pytest.raises(commitlake.BadInput) as raised:
        commitlake.Store(store.spark, store.uri).export_store(to=tmp_path / "out", from_offset=1)
    assert "`from_offset`" in str(raised.value)
    assert "--" not in str(raised.value)
