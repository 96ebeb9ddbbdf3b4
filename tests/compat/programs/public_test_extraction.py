"""Extraction of a release's public-API tests. It runs under that release: `python FILE RELEASE TARGET SURFACE`.

A top-level statement is kept if all that it uses of Ripieno is documented, or is one of the `doorways`. Its imports
are rewritten to those names. Releases do not promise the wording of messages, so assertions on prose are removed.
"""

import ast
import json
import re
import sys
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name

import doorways

OURS = ("ripieno", "orchestrator", "trainers", "cluster", "protos")
WORKER_PROTOCOL = ("trainers:KINDS", "trainers:run_kind")
"""Exported by the first release, but their arguments are the messages between its engine and its workers."""
LEFT_OUT = ("benchmarks", "docs")
ABOUT_THE_REPOSITORY = re.compile(
    r"^tests/(compat/|conftest)|/deploy|/test_(docs|api_reference|benchmarks|requirements)"
)
INTERNAL_PATH = re.compile(r"\b(orchestrator|trainers|cluster|protos)[./][a-z_]+")
PROSE = re.compile(r"[A-Za-z]\S* +\S|\S +\S*[A-Za-z]")
ASSIGNMENTS = ast.Assign | ast.AnnAssign
PLAIN_TYPES = (bool, int, float, str, tuple, type(None))  # equal values may be one object by chance


def index_public_objects(documented):
    """Return the module and name of each public object, by its ID."""
    names = [*documented, *(f"doorways:{name}" for name in doorways.__all__)]
    objects = {name: resolve_name(name) for name in reversed(names)}
    return {id(value): name.split(":") for name, value in objects.items() if type(value) not in PLAIN_TYPES}


def has_prose(node):
    constants = (inner.value for inner in ast.walk(node) if isinstance(inner, ast.Constant))
    return any(isinstance(value, str) and PROSE.search(value) for value in constants)


def list_bound_names(statement):
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return {statement.name}
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return {(alias.asname or alias.name).partition(".")[0] for alias in statement.names}
    return {node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


def list_used_names(statement):
    """Return the names that a statement reads. A function's parameters count, because they may be fixtures."""
    names = {node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
    if isinstance(statement, ast.FunctionDef):
        names |= {argument.arg for argument in statement.args.args}
    return names


class Rewriter(ast.NodeTransformer):
    """Gives each imported name a statement of its own with its public path, and removes annotations and prose."""

    def __init__(self, public):
        self.public = public

    def find_public_path(self, module, name):
        with suppress(Exception):
            return self.public.get(id(resolve_name(f"{module}:{name}")))
        return None

    def visit_ImportFrom(self, node):
        statements = []
        for alias in node.names:
            is_ours = node.module.partition(".")[0] in OURS or node.module.startswith("tests.support.")
            module, name = (is_ours and self.find_public_path(node.module, alias.name)) or (node.module, alias.name)
            local = alias.asname or alias.name
            statements.append(ast.ImportFrom(module, [ast.alias(name, None if local == name else local)], node.level))
        return statements

    def visit_FunctionDef(self, node):
        node.returns = None
        for argument in ast.walk(node.args):
            if isinstance(argument, ast.arg) and node.name.startswith("test_"):
                argument.annotation = None
        return self.generic_visit(node)

    def visit_Assert(self, node):
        return ast.Pass() if has_prose(node.test) else node

    def visit_Call(self, node):
        if ast.unparse(node.func) in ("pytest.raises", "pytest.warns"):
            node.keywords = [keyword for keyword in node.keywords if keyword.arg != "match"]
        return self.generic_visit(node)


class Extraction:
    """The release's test modules, from which statements are removed until only public ones are left."""

    def __init__(self, release, documented):
        documented = [name for name in documented if name not in WORKER_PROTOCOL]
        self.documented = set(documented)
        self.public_modules = {name.partition(":")[0] for name in documented}
        rewriter = Rewriter(index_public_objects(documented))
        self.files = {}
        self.bodies = {}
        self.removed = {}
        for file in sorted((release / "tests").rglob("*.py")):
            path = file.relative_to(release)
            if not ABOUT_THE_REPOSITORY.search(str(path)):
                module = ".".join(path.with_suffix("").parts).removesuffix(".__init__")
                self.files[module] = path
                self.bodies[module] = [
                    self.replace_doorway(module, statement, rewriter)
                    for statement in rewriter.visit(ast.parse(file.read_text())).body
                ]
                self.removed[module] = set()

    def replace_doorway(self, module, statement, rewriter):
        is_definition = isinstance(statement, ast.FunctionDef | ast.ClassDef)
        if is_definition and module in doorways.MODULES and (path := rewriter.find_public_path(module, statement.name)):
            return ast.ImportFrom(path[0], [ast.alias(path[1], statement.name)], 0)
        return statement

    def is_public_import(self, module, name):
        top = module.partition(".")[0]
        if top == "tests":
            return f"{module}.{name}" in self.bodies or name not in self.removed.get(module, {name})
        if top in OURS:
            return f"{module}:{name}" in self.documented if name else module in self.public_modules
        return top not in LEFT_OUT

    def is_public(self, module, statement):
        for node in ast.walk(statement):
            if isinstance(node, ast.ImportFrom) and not self.is_public_import(node.module, node.names[0].name):
                return False
            if isinstance(node, ast.Import) and not all(self.is_public_import(each.name, "") for each in node.names):
                return False
            if isinstance(node, ast.Constant) and INTERNAL_PATH.search(str(node.value)):
                return False
            if isinstance(node, ast.Attribute) and re.match(r"_[a-z]", node.attr) and not self.is_own(node):
                return False
            if isinstance(node, ast.Attribute) and node.attr in self.removed.get(self.find_module(module, node), ()):
                return False
        return self.removed[module].isdisjoint(list_used_names(statement)) and not self.is_about_prose(
            module, statement
        )

    def is_own(self, attribute):
        return attribute.attr in ("_replace", "_asdict", "_fields") or ast.unparse(attribute.value) == "self"

    def find_module(self, module, attribute):
        """Return the test module that `attribute.value` names, or None."""
        for statement in self.bodies[module] if isinstance(attribute.value, ast.Name) else ():
            if isinstance(statement, ast.ImportFrom) and attribute.value.id in list_bound_names(statement):
                return f"{statement.module}.{statement.names[0].name}"
        return None

    def is_about_prose(self, module, statement):
        """Return whether a test has prose among its cases, or checks nothing once its prose is removed."""
        if not (isinstance(statement, ast.FunctionDef) and statement.name.startswith("test_")):
            return False
        loops = (node.iter for node in ast.walk(statement) if isinstance(node, ast.For))
        cases = [*statement.decorator_list, *loops]
        named = set().union(*map(list_used_names, cases))
        assignments = (node for node in (*self.bodies[module], *statement.body) if isinstance(node, ASSIGNMENTS))
        tables = [node.value for node in assignments if node.value and named & list_bound_names(node)]
        return any(map(has_prose, [*cases, *tables])) or not re.search(r"assert|raises", ast.unparse(statement.body))

    def remove_internal_statements(self):
        has_changed = True
        while has_changed:
            has_changed = False
            for module, body in self.bodies.items():
                for statement in [statement for statement in body if not self.is_public(module, statement)]:
                    body.remove(statement)
                    self.removed[module] |= list_bound_names(statement)
                    has_changed = True
                    if "autouse=True" in ast.unparse(statement) or "pytestmark" in list_bound_names(statement):
                        self.remove_tests(module)

    def remove_tests(self, module):
        """Make the tests of a module uncollectable, since they would run without a setting that they expect."""
        self.bodies[module].append(ast.parse("__test__ = False").body[0])

    def write(self, target):
        for module, body in self.bodies.items():
            file = target / self.files[module]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(ast.unparse(ast.fix_missing_locations(ast.Module(body, []))) + "\n")


if __name__ == "__main__":
    extraction = Extraction(Path(sys.argv[1]), json.loads(Path(sys.argv[3]).read_text())["documented"])
    extraction.remove_internal_statements()
    extraction.write(Path(sys.argv[2]))
