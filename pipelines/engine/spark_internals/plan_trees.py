"""Walk and rewrite the trees that Catalyst's parser returns.

Catalyst's own traversals skip some subqueries, such as those in a WITH or WINDOW clause. These visit every field that
can hold more than constants. They rely on the private `TreeNode` and its `makeCopy`, and on `In.inSetConvertible`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from py4j.java_gateway import JavaObject
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import is_java, jvm

_SHAPES = {
    "plan": "org.apache.spark.sql.catalyst.plans.logical.LogicalPlan",
    "tree": "org.apache.spark.sql.catalyst.trees.TreeNode",
    "map": "scala.collection.Map",
    "collection": "scala.collection.Iterable",
    "option": "scala.Option",
    "product": "scala.Product",
}
_LITERAL = "org.apache.spark.sql.catalyst.expressions.Literal"
_IN = "org.apache.spark.sql.catalyst.expressions.In"
# By class name. Each check of a type takes several calls to the JVM.
_known_shapes: dict[str, str | None] = {}


@dataclass(eq=False)
class Node:
    """An object in a parsed tree: a plan, an expression, or a collection or tuple that holds some.

    Attributes:
        value: The JVM's object.
        parent: The node that has it as a field or an element. None for the root.
        index: Its position among those.
        is_expanded: Whether `walk` has put it in the place of another object.
    """

    value: Any
    parent: Node | None = None
    index: int = 0
    is_expanded: bool = False
    class_name: str = field(init=False)
    shape: str | None = field(init=False)

    def __post_init__(self) -> None:
        self.class_name = name = str(self.value.getClass().getName())
        if name not in _known_shapes:
            matches = (shape for shape, kind in _SHAPES.items() if is_java(self.value, kind))
            _known_shapes[name] = next(matches, None)
        self.shape = _known_shapes[name]

    @property
    def kind(self) -> str:
        """Its class name without the package, such as `Join`."""
        return self.class_name.rpartition(".")[2].rstrip("$")

    @property
    def is_plan(self) -> bool:
        return self.shape == "plan"

    @property
    def is_tree_node(self) -> bool:
        return self.shape in ("plan", "tree")

    def ancestors(self) -> Iterator[Node]:
        """Yield the nodes from its parent up to the root."""
        node = self.parent
        while node is not None:
            yield node
            node = node.parent


def walk(root: Any, expand: Callable[[Node], Any] = lambda node: None) -> Iterator[Node]:
    """Yield the nodes of a tree, each before those inside it. `expand` may return an object to visit in a node's place.

    Each node takes several calls to the JVM, so the fields of a literal and an IN list of only literals are left out.
    """
    # Iterative, because the JVM's parser accepts nesting beyond Python's recursion limit.
    pending = [Node(root)]
    while pending:
        node = pending.pop()
        while (expanded := expand(node)) is not None:
            node = Node(expanded, node.parent, node.index, is_expanded=True)
        yield node
        inside = enumerate(_contents(node))
        pending += [Node(each, node, index) for index, each in inside if isinstance(each, JavaObject)]


def rewritten(spark: SparkSession, nodes: Sequence[Node], replace: Callable[[Node, Any], Any]) -> Any:
    """Return a copy of a tree in which some nodes are replaced, including the expanded ones.

    Args:
        nodes: The result of `walk`.
        replace: Takes a node and its object, whose contents are already rewritten. Returns a replacement, or None.
    """
    changes: dict[Node | None, dict[int, Any]] = {}
    for node in reversed(nodes):
        value = _copy(spark, node, changes[node]) if node in changes else node.value
        if (replacement := replace(node, value)) is not None or node in changes or node.is_expanded:
            changes.setdefault(node.parent, {})[node.index] = value if replacement is None else replacement
    return changes[None][0] if changes else nodes[0].value


def elements(collection: Any) -> list[Any]:
    """Return the elements of a Scala collection or option."""
    return [*_each(collection.iterator())]


def _contents(node: Node) -> Iterable[Any]:
    if node.class_name == _LITERAL:
        return ()
    if node.class_name == _IN and node.value.inSetConvertible():
        return (node.value.value(),)  # its first field
    if node.shape in ("map", "collection", "option"):
        return _each(node.value.iterator())
    return () if node.shape is None else _each(node.value.productIterator())


def _each(iterator: Any) -> Iterator[Any]:
    while iterator.hasNext():
        yield iterator.next()


def _copy(spark: SparkSession, node: Node, changes: dict[int, Any]) -> Any:
    scala, value = jvm(spark).scala, node.value
    if node.is_tree_node:
        # The other fields stay in the JVM, because Python would not keep the width of their numbers.
        fields = value.productIterator().toArray(scala.reflect.ClassTag.AnyRef())
        for index, each in changes.items():
            fields[index] = each
        return value.makeCopy(fields)
    if node.shape == "option":
        return scala.Some(changes[0])
    if node.shape == "product":
        return value.copy(*(changes.get(index, each) for index, each in enumerate(_contents(node))))
    for index, each in changes.items():
        value = value.updated(each._1(), each._2()) if node.shape == "map" else value.updated(index, each)
    return value
