"""Search a task's source for patterns that matter once it runs in one transaction. No application code is called."""

import ast
import inspect
import os
import re
import sys
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from types import FunctionType, MethodType, ModuleType
from typing import Any

from harness.core.failure import is_application_file

#: Levels of the application's own functions that are followed from a task.
MAX_DEPTH = 3
#: Each kind of hint, and the qualified names of the calls that suggest it.
_CALLS = {
    "lock": r"(?i:(^|[._])(f|file|red)?lock(f|ed)?($|_\w+$))|[a-z]Lock$|\.(acquire|setnx)$|(^|\.)cache\.add$",
    "network": r"^(requests|httpx\d?|aiohttp|urllib3|urllib\.request|http\.client|smtplib|ftplib|boto3|grpc|stripe"
    r"|paramiko|twilio|sendgrid|openai|flask_mail|django\.core\.mail)\.|(^|\.)(send_?e?mail|mail\.send)$",
    "commit": r"\.commit$|(?i:session\w*|engine)\.begin$",
    "write": r"\.(save|bulk_create|bulk_update|get_or_create|update_or_create)$|(?i:session|db)\.(add|add_all|delete)$"
    r"|\.(objects|query)\.(.*\.)?(create|update|delete)$|^sqlalchemy\..*(insert|update|delete)$",
    "send": r"\.(delay|apply_async|send_task|delay_on_commit)$",
    "concurrency": r"(^|\.)(Thread|ThreadPoolExecutor|ProcessPoolExecutor|async_to_sync|run_until_complete)$"
    r"|^asyncio\.(runners\.)?run$|^(multiprocessing|subprocess)\.",
    "other_connection": r"(^|\.)(using|create_engine|create_async_engine)$|^(psycopg2?|asyncpg)\..*connect$",
    "replace": r"^self\.replace$",
}
_STRINGS = {
    "lock": r"pg_(try_)?advisory_lock",
    "write": r"^\s*(INSERT\s+INTO|UPDATE\s+\S+\s+SET|DELETE\s+FROM)\b",
    "set_local": r"^\s*SET\s+LOCAL\s+[\w.]+",
}
_COMMON_METHODS = {
    "save",
    "delete",
    "create",
    "filter",
    "execute",
    "post",
    *dir(dict),
    *dir(list),
    *dir(set),
    *dir(str),
}
Definition = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, slots=True)
class Hint:
    """One occurrence of a pattern. `location` is `file:line`."""

    kind: str
    location: str
    code: str


def get_function(task: Any) -> FunctionType | None:
    """Return the function that a task was made from, without its wrappers."""
    return _as_function(task.run)


@cache
def parse(function: FunctionType) -> Definition | None:
    """Return a function's syntax tree with the line numbers of its file, or None if the source is unavailable."""
    try:
        lines, first = inspect.getsourcelines(function)
        tree = ast.parse(textwrap.dedent("".join(lines)))
    except (OSError, SyntaxError):
        return None
    node = ast.increment_lineno(tree, first - 1).body[0]
    return node if isinstance(node, Definition) else None


def locate(function: FunctionType, line: int) -> str:
    """Return `file:line`, relative to the working directory if the file is inside it."""
    return f"{function.__code__.co_filename.removeprefix(os.getcwd() + os.sep)}:{line}"


def find_hints(function: FunctionType) -> list[Hint]:
    """Return the hints in a function and in the application's functions that it calls."""
    return list(_scan(function, function.__module__.partition(".")[0], MAX_DEPTH))


@cache
def _scan(function: FunctionType, package: str, depth: int) -> tuple[Hint, ...]:
    definition = parse(function)
    if definition is None:
        return ()
    return tuple(dict.fromkeys(_Scanner(function, package, depth).visit(definition)))


@cache
def _index_methods(package: str) -> dict[str, list[FunctionType]]:
    """Return the methods of the classes in a package's imported modules, by name."""
    methods: dict[str, list[FunctionType]] = {}
    modules = [module for name, module in sys.modules.copy().items() if module and name.partition(".")[0] == package]
    for module in modules:
        for owner in list(vars(module).values()):
            if issubclass(type(owner), type) and owner.__module__ == module.__name__:
                for name, value in vars(owner).items():
                    if method := _as_function(value):
                        methods.setdefault(name, []).append(method)
    return methods


class _Scanner:
    """Collect the hints of one function."""

    def __init__(self, function: FunctionType, package: str, depth: int) -> None:
        self.function, self.package, self.depth = function, package, depth
        #: Qualified names of what the function imports locally.
        self.imports: dict[str, str] = {}

    def visit(self, node: ast.AST) -> list[Hint]:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            self.imports |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}
        children = {child: self.visit(child) for child in ast.iter_child_nodes(node)}
        hints = [hint for found in children.values() for hint in found]
        if isinstance(node, ast.Call):
            hints += self._check_call(node)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            found = {kind: re.search(pattern, node.value, re.IGNORECASE) for kind, pattern in _STRINGS.items()}
            hints += [self._hint(kind, node, " ".join(match[0].split())) for kind, match in found.items() if match]
        elif isinstance(node, ast.For | ast.AsyncFor | ast.While) and _writes(hints):
            hints.append(self._hint("write_in_loop", node, "while" if isinstance(node, ast.While) else "for"))
        elif isinstance(node, ast.Try):
            for handler in node.handlers:
                raises = any(isinstance(inner, ast.Raise) for inner in ast.walk(handler))
                if raises and _writes(children[handler]):
                    hints.append(self._hint("write_then_raise", handler, "except"))
                elif not raises and any(_writes(children[statement]) for statement in node.body):
                    hints.append(self._hint("swallowed_error", handler, "except"))
        return hints

    def _check_call(self, call: ast.Call) -> Iterator[Hint]:
        written = _dotted_name(call.func)
        qualified, callee = self._resolve(written)
        for kind, pattern in _CALLS.items():
            if re.search(pattern, qualified):
                yield self._hint(kind, call, f"{written}()")
        for keyword in call.keywords:
            if by_keyword := {"nx": "lock", "using": "other_connection"}.get(keyword.arg or ""):
                yield self._hint(by_keyword, call, f"{written}({keyword.arg}=...)")
        if callee is not None and self.depth:
            in_package = str(callee.__module__).partition(".")[0] == self.package
            if in_package or is_application_file(callee.__code__.co_filename):
                yield from _scan(callee, self.package, self.depth - 1)
        elif self.depth and isinstance(call.func, ast.Attribute) and call.func.attr not in _COMMON_METHODS:
            # The object's class is unknown. Check each method of that name for what workers cannot observe.
            for method in _index_methods(self.package).get(call.func.attr, ()):
                yield from (it for it in _scan(method, self.package, self.depth - 1) if it.kind in ("lock", "network"))

    def _resolve(self, written: str) -> tuple[str, FunctionType | None]:
        """Return the qualified form of a dotted name, and the function that it refers to if that is known."""
        root, *attributes = written.split(".")
        if root in self.imports:
            root, *attributes = [*self.imports[root].split("."), *attributes]
            value: Any = sys.modules.get(root)
        else:
            value = self.function.__globals__.get(root)
        # type() rather than isinstance(), which would evaluate lazy proxies.
        if issubclass(type(value), ModuleType):
            root = value.__name__
        elif issubclass(type(value), type | FunctionType):
            root = f"{value.__module__}.{value.__name__}"
        elif value is not None:
            root = f"{type(value).__module__}.{root}"
        for attribute in attributes:
            value = inspect.getattr_static(value, attribute, None)
        return ".".join([root, *attributes]), _as_function(value)

    def _hint(self, kind: str, node: Any, code: str) -> Hint:
        return Hint(kind, locate(self.function, node.lineno), code)


def _as_function(value: Any) -> FunctionType | None:
    if type(value) not in (FunctionType, MethodType, staticmethod, classmethod):
        return None
    value = inspect.unwrap(value)
    value = getattr(value, "__func__", value)
    return value if isinstance(value, FunctionType) else None


def _dotted_name(node: ast.expr) -> str:
    """Return `a.b.c` for `a.b(...).c`. Arguments are left out, because they may hold secrets."""
    if isinstance(node, ast.Attribute):
        return f"{_dotted_name(node.value)}.{node.attr}"
    if isinstance(node, ast.Call):
        return _dotted_name(node.func)
    return node.id if isinstance(node, ast.Name) else "_"


def _writes(hints: list[Hint]) -> bool:
    return any(hint.kind in ("write", "commit") for hint in hints)
