"""Find the private names of other libraries that the package overrides, replaces or reads."""

import ast
import re
from functools import cache
from importlib import import_module
from typing import NamedTuple

from tests.rigs.workers import ROOT

_PRIVATE = re.compile(r"_[a-zA-Z]\w*")
#: Public methods of a named tuple.
_NOT_PRIVATE = {"_replace", "_asdict", "_fields", "_make", "_mapping"}


class Use(NamedTuple):
    path: str
    name: str
    is_override: bool


def is_private(name):
    return isinstance(name, str) and bool(_PRIVATE.fullmatch(name)) and name not in _NOT_PRIVATE


def is_own(node):
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def is_super(node):
    return isinstance(node, ast.Call) and getattr(node.func, "id", "") == "super"


def list_class_members(tree):
    for cls in (node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)):
        for node in cls.body:
            targets = getattr(node, "targets", [getattr(node, "target", None)])
            for name in (getattr(node, "name", None), *(getattr(target, "id", None) for target in targets)):
                if is_private(name):
                    yield cls, name


def list_decorated(tree):
    """Return the methods that a decorator registers, such as pydantic's validators."""
    return {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and node.decorator_list}


def list_accesses(tree):
    """Yield each private attribute with its owner and whether it is assigned, also through `getattr` and the like."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and is_private(node.attr):
            yield node.attr, node.value, isinstance(node.ctx, ast.Store)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("getattr", "setattr", "hasattr"):
            if is_private(name := getattr(node.args[1], "value", None)):
                yield name, node.args[0], node.func.id == "setattr"
        elif isinstance(node, ast.ImportFrom) and not node.module.startswith("harness"):
            yield from ((alias.name, None, False) for alias in node.names if is_private(alias.name))


def list_inherited(path, tree):
    """Yield the private members that a module's classes share with a base class of another library."""
    names = {cls.name for cls in tree.body if isinstance(cls, ast.ClassDef) and cls.bases}
    members = [(cls.name, name) for cls, name in list_class_members(tree) if cls.name in names]
    if members and not path.startswith("contrib/"):  # its modules need a Django project
        module = import_module("harness." + path.removesuffix(".py").replace("/", "."))
        for owner, name in members:
            bases = getattr(module, owner).__mro__[1:]
            if any(name in vars(base) for base in bases if not base.__module__.startswith("harness.")):
                yield name


@cache
def find_private_uses():
    """Return each use, with a path that is relative to the package."""
    package = ROOT / "harness"
    trees = {file.relative_to(package).as_posix(): ast.parse(file.read_text()) for file in package.rglob("*.py")}
    accesses = {path: list(list_accesses(tree)) for path, tree in trees.items()}
    members = {path: {name for _, name in list_class_members(tree)} for path, tree in trees.items()}
    assigned = {
        path: {name for name, owner, is_store in found if is_store and is_own(owner)}
        for path, found in accesses.items()
    }
    defined_anywhere = set().union(*members.values(), *assigned.values())
    mentioned = {node.id for tree in trees.values() for node in ast.walk(tree) if isinstance(node, ast.Name)}
    mentioned |= {name for found in accesses.values() for name, owner, _ in found if not is_super(owner)}
    uses = set()
    for path, tree in trees.items():
        # Only a library can be calling a method that the package never mentions.
        overrides = (members[path] - mentioned - list_decorated(tree)) | set(list_inherited(path, tree))
        uses |= {Use(path, name, True) for name in overrides}
        for name, owner, _ in accesses[path]:
            defined = defined_anywhere if is_own(owner) or is_super(owner) else members[path] | assigned[path]
            if name not in defined:
                uses.add(Use(path, name, False))
    return uses
