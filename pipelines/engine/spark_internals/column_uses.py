"""List the columns that parsed SQL reads, and what it makes of each. Relies on Catalyst's unresolved node classes."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile

from commitlake.pipelines.engine.spark_internals.plan_trees import Node, elements

_KNOWN_PLANS = {"Project", "Filter", "Generate", "SubqueryAlias", "UnresolvedRelation"}
# The parser takes every name in a lambda function for a variable.
_REFERENCES = {"UnresolvedAttribute", "UnresolvedNamedLambdaVariable"}
_ALIASES = {"Alias", "MultiAlias", "UnresolvedAlias"}
_GENERATORS = {"explode", "posexplode", "inline", "stack", "json_tuple", "variant_explode"}
_EXPLODED_NAMES = ("pos", "col", "key", "value")


@dataclass(frozen=True)
class ColumnUse:
    """One reference to a column. Its names are lowercase.

    Attributes:
        path: The parts of the reference. Empty for all columns.
        names: The columns, or the qualifier, that it defines. Empty if they have no alias.
        is_plain: Whether those are the value itself or its items, with their fields unchanged. Without `names`, its
            fields become columns.
        decides_rows: Whether a filter, a generator or a test of its items reads it.
    """

    path: tuple[str, ...]
    names: tuple[str, ...] = ()
    is_plain: bool = False
    decides_rows: bool = False


def column_uses(nodes: Sequence[Node]) -> Iterator[ColumnUse]:
    """Yield the uses in the result of `walk`. A plan other than a projection, filter or lateral view reads all columns."""
    for node in nodes:
        if node.is_plan and node.kind not in _KNOWN_PLANS:
            yield ColumnUse((), decides_rows=True)
        elif node.is_plan:
            yield from (ColumnUse((), (name,), is_plain=True) for name in _qualifiers(node))
        elif node.kind in _REFERENCES:
            yield from _uses_of(node, _lowercase(elements(node.value.nameParts())), is_star=False)
        elif node.kind.startswith("UnresolvedStar"):
            target = [part for parts in elements(node.value.target()) for part in elements(parts)]
            yield from _uses_of(node, _lowercase(target), is_star=True)
        elif node.kind in ("UnresolvedRegex", "UnresolvedDataFrameStar"):
            yield ColumnUse(())


def _qualifiers(plan: Node) -> tuple[str, ...]:
    match plan.kind:
        case "SubqueryAlias":
            return _lowercase([plan.value.alias()])
        case "Generate":
            return _lowercase(elements(plan.value.qualifier()))
        case "UnresolvedRelation":
            return _lowercase(elements(plan.value.multipartIdentifier()))
    return ()


def _uses_of(node: Node, path: tuple[str, ...], is_star: bool) -> Iterator[ColumnUse]:
    plan = next((each for each in node.ancestors() if each.is_plan), None)
    around = [
        each for each in takewhile(lambda each: each is not plan, node.ancestors()) if each.is_tree_node
    ]
    if around and around[0].kind == "LambdaFunction" and node.parent is not around[0]:  # a parameter
        return
    if not is_star and (item := _tested_item(node, around)):
        yield ColumnUse(path, item, is_plain=True, decides_rows=True)
        return
    if plan is None or plan.kind == "Filter":
        yield ColumnUse(path, decides_rows=True)
        return
    if plan.kind == "Generate" and not around:  # the name of a generated column
        return
    names = _names(plan, around[-1]) if around else ()
    functions = [_function_name(each) for each in around if each.kind not in _ALIASES]
    if not functions:
        yield ColumnUse(path, () if is_star else names or path[-1:], is_plain=True)
    elif functions in (["explode"], ["posexplode"]):
        yield ColumnUse(path, names or _EXPLODED_NAMES, is_plain=True, decides_rows=True)
    elif functions == ["inline"] and not names:
        yield ColumnUse(path, is_plain=True, decides_rows=True)
    else:
        yield ColumnUse(path, names, decides_rows=plan.kind == "Generate" or bool(_GENERATORS & {*functions}))


def _tested_item(node: Node, around: Sequence[Node]) -> tuple[str, ...]:
    """Return the name of the item, if a reference is the array of `exists` or `forall`."""
    if not around or node.index or _function_name(around[0]) not in ("exists", "forall"):
        return ()
    test = elements(around[0].value.arguments())[-1]
    if Node(test).kind != "LambdaFunction":
        return ()
    return _lowercase([each.name() for each in elements(test.arguments())])


def _names(plan: Node, outermost: Node) -> tuple[str, ...]:
    if plan.kind == "Generate":
        return _lowercase([elements(each.nameParts())[-1] for each in elements(plan.value.generatorOutput())])
    if outermost.kind == "MultiAlias":
        return _lowercase(elements(outermost.value.names()))
    return _lowercase([outermost.value.name()]) if outermost.kind == "Alias" else ()


def _function_name(node: Node) -> str:
    """Return a function's name without the suffix `_outer`, or an empty string for another expression."""
    if node.kind == "UnresolvedGenerator":
        name = node.value.name().funcName()
    else:
        name = elements(node.value.nameParts())[-1] if node.kind == "UnresolvedFunction" else ""
    return str(name).lower().removesuffix("_outer")


def _lowercase(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(name.lower() for name in names)
