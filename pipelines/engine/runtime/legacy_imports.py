"""Keep filter classes that were uploaded to a store working if they import the module names of version 0.1."""

import ast
from types import CodeType

_MODULES = frozenset(f"pipelines.{name}" for name in ("consume", "errors", "filter", "store", "transaction"))


def compile_stored_source(source: str, file_name: str) -> CodeType:
    """Compile an uploaded filter class, rewriting version 0.1 imports such as `pipelines.consume` to their current names.

    commitlake also installs aliases under the old names, but a user's own `pipelines` package would hide them. Rewriting
    covers imports inside methods too, which run on executors.
    """
    tree = _ImportRewriter().visit(ast.parse(source, file_name))
    return compile(ast.fix_missing_locations(tree), file_name, "exec")


class _ImportRewriter(ast.NodeTransformer):
    def visit_ImportFrom(self, node: ast.ImportFrom) -> list[ast.stmt]:
        statements: list[ast.stmt] = []
        for alias in node.names:
            has_moved = not node.level and (
                node.module in _MODULES or f"{node.module}.{alias.name}" in _MODULES
            )
            module = f"commitlake.{node.module}" if has_moved else node.module
            statements.append(ast.ImportFrom(module, [alias], node.level))
        return [ast.copy_location(statement, node) for statement in statements]

    def visit_Import(self, node: ast.Import) -> list[ast.stmt]:
        statements: list[ast.stmt] = []
        for alias in node.names:
            has_moved = alias.name in _MODULES
            statements.append(
                ast.Import([ast.alias(f"commitlake.{alias.name}", alias.asname) if has_moved else alias])
            )
            if has_moved and alias.asname is None:  # The original statement binds the name `pipelines`.
                statements.append(ast.ImportFrom("commitlake", [ast.alias("pipelines")], 0))
        return [ast.copy_location(statement, node) for statement in statements]
