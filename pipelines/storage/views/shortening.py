"""Shorten a view's SQL, because an embedded Hive metastore stores at most 32,700 characters per view."""

import re
from collections import Counter

# Outside string literals: blanks next to punctuation, and the AS before a name in lower case.
_SPARE = re.compile(r"('[^']*')|(?<=[-+*&^|(),=<>'\]]) | (?=[-+*&^|()=<>'])|\bAS (?=[a-z`])")


def shortened_sql(text: str) -> str:
    """Shorten a query that starts with WITH and has no comments. Each lateral view needs a table alias.

    A table that is read repeatedly gets a common table expression, because its qualified name can be long.

    >>> shortened_sql("WITH a AS (SELECT IF(b = ', c',  d, e) AS f FROM {t} JOIN {t} AS u) FROM a")
    "WITH t AS(SELECT*FROM {t}),a AS(SELECT IF(b=', c',d,e)f FROM t JOIN t u)FROM a"
    """
    for name, uses in Counter(re.findall(r"{(\w+)}", text)).items():
        if uses > 1:
            definition = f"WITH {name} AS (SELECT * FROM {{{name}}}),"
            text = text.replace(f"{{{name}}}", name).replace("WITH", definition, 1)
    return _SPARE.sub(r"\1", " ".join(text.split()))
