"""Search a task's source for patterns that matter once it runs in one transaction. No application code is called."""

import ast
import inspect
import re
import sys
import textwrap
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from tokenize import TokenError
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from celery import Task
from celery.local import Proxy

from harness.core.failure import is_application_file
from harness.features.tracking import stack
from harness.ops.adoption.error_handling import can_swallow, find_giving_up, only_reports

#: Levels of the application's own functions that are followed from a task.
MAX_DEPTH = 4
#: Maximum number of hints of one kind.
MAX_HINTS = 10
#: Each kind of hint, and the qualified names of the calls that suggest it.
_CALLS = {
    "lock": r"(?i:(^|[._])(f|file|red)?lock(f|ed)?($|_\w+$))|[a-z]Lock$|\.(acquire|setnx)$|(^|\.)cache\.add$",
    "limiter": r"(?i:rate_?limit|throttl|token_?bucket)(?!\w*(Error|Exception|Exceeded)$)",
    "network": r"^(requests|httpx\d?|aiohttp|urllib3|urllib\.request|http\.client|smtplib|ftplib|imaplib|boto3|botocore"
    r"|grpc|stripe|paramiko|twilio|sendgrid|openai|flask_mail|django\.core\.mail|pycurl|(confluent_)?kafka|pika"
    r"|elasticsearch|opensearchpy|pymongo|google\.cloud|azure)\.|^socket\.(socket|create_connection)$"
    r"|(^|\.)(send_?e?mail|mail\.send)$|\.http\.(get|post|put|patch|delete)$",
    "cache": r"^(redis|valkey|pylibmc|pymemcache|cacheops)\.|(?i:cache|redis)\.(set|delete|incr|decr|clear|publish)",
    "file": r"^(os|posix)\.(remove|unlink|rename|replace|rmdir)$|^shutil\.(move|rmtree|copy)"
    r"|\.(unlink|rename|rmdir|write_text|write_bytes)$|(?i:storage|file|image)\.(save|delete)$",
    "subprocess": r"^(multiprocessing|subprocess)\.|^(os|posix)\.(system|popen|fork)$|(^|\.)ProcessPoolExecutor$",
    "concurrency": r"(^|\.)(Thread|ThreadPoolExecutor)$|(?i:executor|pool)\.(submit|map)$|^gevent\.(\w+\.)*spawn$",
    "coroutine": r"(^|\.)(async_to_sync|run_until_complete)$|^(asyncio|anyio|trio|uvloop)\.",
    "commit": r"\.commit$|(?i:session\w*|engine)\.begin$",
    "write": r"\.(save|bulk_create|bulk_update|get_or_create|update_or_create)$|(?i:session|db)\.(add|add_all|delete)$"
    r"|\.(objects|query)\.(.*\.)?(create|update|delete)$|^sqlalchemy\..*(insert|update|delete)$",
    "send": r"\.(delay|apply_async|send_task|delay_on_commit)$",
    "other_connection": r"(^|\.)(using|create_engine|create_async_engine)$|^(psycopg2?|asyncpg)\..*connect$",
    "transaction_control": r"(^|\.)(set_autocommit|close_old_connections|close_all|rollback)$|connection\.close$",
    "progress": r"\.(update_state|set_progress)$",
    "wait": r"^time\.sleep$|(^|\.)allow_join_result$",
    "retry": r"(^self|task)\.retry$",
    "replace": r"(^self|task)\.(replace|add_to_chord)$",
}
#: Without positional arguments, this is probably a method of a queryset or a row.
_BARE_WRITE = re.compile(r"(?<!request)(?<!context)(?<!kwargs)(?<!client)\.(create|update|delete)$")
#: The kinds of hint for names that need not be called, and for keyword arguments.
_NAMES = {
    "on_commit": "on_commit",
    "addAfterCommitHook": "on_commit",
    "in_atomic_block": "transaction_control",
    "get_autocommit": "transaction_control",
    "Ignore": "ignore",
    "Reject": "ignore",
}
_KEYWORDS = {
    "nx": "lock",
    "using": "other_connection",
    "durable": "transaction_control",
    "disable_sync_subtasks": "wait",
}
_STRINGS = {
    "lock": r"pg_(try_)?advisory_lock",
    "write": r"^\s*(INSERT\s+INTO|UPDATE\s+\S+\s+SET|DELETE\s+FROM)\b",
    "set_local": r"^\s*SET\s+LOCAL\s+[\w.]+",
}
_SPECIAL_METHODS = ("__init__", "__enter__", "__exit__", "__call__")
LOOPS = ast.For | ast.AsyncFor | ast.While | ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
Definition = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, slots=True)
class Hint:
    """One occurrence of a pattern.

    Attributes:
        location: `file:line`.
        only_reports: Whether it is in an `except` clause that only logs, rolls back, retries or raises.
    """

    kind: str
    location: str
    code: str
    only_reports: bool = False


def get_function(task: Any) -> FunctionType | None:
    """Return the function that a task was made from, without its wrappers."""
    return _as_function(task.run)


def get_version(function: FunctionType | None) -> str:
    """Return `checksum:line`, which changes when a function is edited or moved."""
    if function is None:
        return ""
    return f"{_compute_checksum(function.__code__):08x}:{function.__code__.co_firstlineno}"


def _compute_checksum(code: CodeType) -> int:
    """Cover a function's code, its strings, such as SQL, and the functions inside it."""
    strings = [value for value in code.co_consts if isinstance(value, str)]
    inner = [_compute_checksum(value) for value in code.co_consts if isinstance(value, CodeType)]
    return zlib.crc32(code.co_code + ascii([code.co_names, strings, inner]).encode())


def find_function(name: str) -> FunctionType | None:
    """Return the function that `module:name` refers to, or the one that encloses it. Nothing is imported."""
    module, _, path = name.partition(":")
    value: Any = sys.modules.get(module)
    for attribute in path.partition(".<locals>")[0].split("."):
        value = inspect.getattr_static(value, attribute, None)
    return _as_function(value)


def parse(function: FunctionType) -> Definition | None:
    """Return a function's syntax tree with the line numbers of its file, or None if the source is unavailable."""
    return parse_code(function.__code__)


@cache
def parse_code(code: CodeType) -> Definition | None:
    """Like `parse`, for the code of a function."""
    try:
        lines, first = inspect.getsourcelines(code)
        tree = ast.parse(textwrap.dedent("".join(lines)))
    except (OSError, SyntaxError, TokenError):
        return None
    node = ast.increment_lineno(tree, first - 1).body[0]
    return node if isinstance(node, Definition) else None


def locate(function: FunctionType, line: int) -> str:
    """Return `file:line` for a line of a function's file."""
    return stack.locate(function.__code__.co_filename, line)


def is_task_decorator(node: ast.expr) -> bool:
    """Return whether a decorator looks like the one that makes a function a task."""
    return re.match(r"[\w.]*task(\(|$)", ast.unparse(node)) is not None


def find_hints(function: FunctionType, wrappers: Sequence[FunctionType], writers: Iterable[FunctionType]) -> list[Hint]:
    """Return the hints in a task's function and in the application's functions that it calls.

    A call is followed only if its target is known, so not to a method of an argument or a local variable.

    Args:
        function: The task's function.
        wrappers: The functions that run around it.
        writers: Other functions that it was observed to call.
    """
    package = str(function.__module__).partition(".")[0]
    around, inside = (
        [hint for each in functions if _is_own(each, package) for hint in _scan(each, package, MAX_DEPTH)]
        for functions in (wrappers, writers)
    )
    calls_of_task = {hint for hint in around if hint.kind == "dynamic_call"}
    others = [hint for hint in around + inside if hint not in calls_of_task]
    return list(_limit([*_scan(function, package, MAX_DEPTH), *others]))


def find_own_hints(function: FunctionType) -> tuple[Hint, ...]:
    """Return the hints in a task's function alone."""
    return _scan(function, "", 0)


@cache
def _scan(function: FunctionType, package: str, depth: int) -> tuple[Hint, ...]:
    definition = parse(function)
    return _limit(_Scanner(function, definition, package, depth).scan()) if definition else ()


def _limit(hints: Iterable[Hint]) -> tuple[Hint, ...]:
    counts = Counter[str]()
    kept = []
    for hint in dict.fromkeys(hints):
        counts[hint.kind] += 1
        if counts[hint.kind] <= MAX_HINTS:
            kept.append(hint)
    return tuple(kept)


class _Scanner:
    """Collect the hints of one function."""

    def __init__(self, function: FunctionType, definition: Definition, package: str, depth: int) -> None:
        self.function = function
        self.definition = definition
        self.package = package
        self.depth = depth
        #: Qualified names of what the function imports locally.
        self.imports: dict[str, str] = {}
        self.variables = {
            node.id for node in ast.walk(definition) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
        }
        self.closure: dict[str, Any] = {}
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # an empty cell
                self.closure[name] = cell.cell_contents
        self.has_written = False

    def scan(self) -> list[Hint]:
        decorators = [node for node in self.definition.decorator_list if not is_task_decorator(node)]
        hints = [hint for node in decorators for hint in self.visit(node)]
        self.has_written = False
        if isinstance(self.definition, ast.AsyncFunctionDef):
            hints.append(self._hint("coroutine", self.definition, "async def"))
        for place in find_giving_up(self.definition):
            keyword = "except" if isinstance(place, ast.ExceptHandler) else type(place).__name__.lower()
            hints.append(self._hint("gives_up", place, keyword))
        return hints + [hint for node in self.definition.body for hint in self.visit(node)]

    def visit(self, node: ast.AST) -> list[Hint]:
        if isinstance(node, ast.Import | ast.ImportFrom):
            self._add_imports(node)
        children = {child: self.visit(child) for child in ast.iter_child_nodes(node)}
        hints = [hint for found in children.values() for hint in found]
        if isinstance(node, ast.Call):
            hints += self._check_call(node)
        elif isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load):
            hints += self._check_reference(node)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            found = {kind: re.search(pattern, node.value, re.IGNORECASE) for kind, pattern in _STRINGS.items()}
            hints += [self._hint(kind, node, " ".join(match[0].split())) for kind, match in found.items() if match]
        elif isinstance(node, LOOPS) and _writes(hints):
            hints.append(self._hint("write_in_loop", node, "while" if isinstance(node, ast.While) else "for"))
        elif isinstance(node, ast.Raise) and self.has_written:
            hints.append(self._hint("write_then_raise", node, "raise"))
        elif isinstance(node, ast.Try):
            hints += self._check_try(node, children)
        elif isinstance(node, ast.ExceptHandler) and only_reports(node):
            hints = [replace(hint, only_reports=True) for hint in hints]
        self.has_written |= isinstance(node, ast.Call) and _writes(hints)
        return hints

    def _add_imports(self, node: ast.Import | ast.ImportFrom) -> None:
        prefix = ""
        if isinstance(node, ast.ImportFrom):
            package = str(self.function.__globals__.get("__package__"))
            parents = [package.rsplit(".", node.level - 1)[0]] if node.level else []
            prefix = ".".join([*parents, *filter(None, [node.module]), ""])
        self.imports |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}

    def _check_try(self, node: ast.Try, children: dict[ast.AST, list[Hint]]) -> Iterator[Hint]:
        if any(_writes(children[statement]) for statement in node.finalbody):
            yield self._hint("write_then_raise", node.finalbody[0], "finally")
        for handler in node.handlers:
            if can_swallow(handler) and any(_writes(children[statement]) for statement in node.body):
                yield self._hint("swallowed_error", handler, "except")

    def _check_call(self, call: ast.Call) -> Iterator[Hint]:
        written = _dotted_name(call.func)
        qualified, value = self._resolve(written)
        kinds = _match_call(qualified)
        if "retry" in kinds:
            kinds += ("write_then_raise",) if self.has_written else ()
            if call.args or any(keyword.arg in ("args", "kwargs") for keyword in call.keywords):
                kinds += ("retry_arguments",)
        if _BARE_WRITE.search(written) and not call.args and not kinds:
            kinds += ("write",)
        if written in self.variables or isinstance(call.func, ast.Subscript) or _is_lookup(call.func):
            kinds += ("dynamic_call",)
        yield from (self._hint(kind, call, f"{written}()") for kind in kinds)
        for keyword in call.keywords:
            if keyword.arg in _KEYWORDS:
                yield self._hint(_KEYWORDS[keyword.arg], call, f"{written}({keyword.arg}=...)")
        if issubclass(type(value), type):
            yield from self._follow(call, [inspect.getattr_static(value, name, None) for name in _SPECIAL_METHODS])
        elif issubclass(type(value), Task | Proxy):  # a direct call of another task
            yield from self._follow(call, [getattr(value, "run", None)])

    def _check_reference(self, node: ast.Name | ast.Attribute) -> Iterator[Hint]:
        """Follow a function that is called, passed as a callback or listed in a dispatch table."""
        written = _dotted_name(node)
        if kind := _NAMES.get(written.rpartition(".")[2]):
            yield self._hint(kind, node, written)
        value = self._resolve(written)[1]
        members = value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]
        yield from self._follow(node, members)

    def _follow(self, node: ast.expr, values: Iterable[Any]) -> Iterator[Hint]:
        for callee in filter(None, map(_as_function, values)):
            if callee is self.function or not _is_own(callee, self.package):
                continue
            if self.depth:
                yield from _scan(callee, self.package, self.depth - 1)
            else:
                yield self._hint("deep", node, f"{callee.__name__}()")

    def _resolve(self, written: str) -> tuple[str, Any]:
        """Return the qualified form of a dotted name, and its value if that is known."""
        root, *attributes = written.split(".")
        value: Any = None
        if root in self.imports:
            root, *attributes = [*self.imports[root].split("."), *attributes]
            value = sys.modules.get(root)
        elif root not in self.variables:
            value = self.closure.get(root, self.function.__globals__.get(root))
        # type() rather than isinstance(), which would evaluate lazy proxies.
        if issubclass(type(value), ModuleType):
            root = value.__name__
        elif issubclass(type(value), type | FunctionType | BuiltinFunctionType):
            root = f"{value.__module__}.{value.__name__}"
        elif value is not None:
            root = f"{type(value).__module__}.{root}"
        for attribute in attributes:
            value = None if value is None else inspect.getattr_static(value, attribute, None)
        return ".".join([root, *attributes]), value

    def _hint(self, kind: str, node: Any, code: str) -> Hint:
        return Hint(kind, locate(self.function, node.lineno), code)


@cache
def _match_call(qualified: str) -> tuple[str, ...]:
    return tuple(kind for kind, pattern in _CALLS.items() if re.search(pattern, qualified))


def _is_lookup(node: ast.expr) -> bool:
    """Return whether `node` picks a function at run time, as `getattr(...)` and `table.get(...)` do."""
    return isinstance(node, ast.Call) and re.search(r"^getattr$|\.get$|import_string$", _dotted_name(node)) is not None


def _is_own(function: FunctionType, package: str) -> bool:
    in_package = str(function.__globals__.get("__name__")).partition(".")[0] == package
    return in_package or is_application_file(function.__code__.co_filename)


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
    if isinstance(node, ast.Subscript):
        return f"{_dotted_name(node.value)}[]"
    return node.id if isinstance(node, ast.Name) else "_"


def _writes(hints: list[Hint]) -> bool:
    return any(hint.kind in ("write", "commit") for hint in hints)
