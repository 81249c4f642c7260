"""Rewrite source code for the internal modules and names that have moved, as a release's renamed.toml lists them."""

import ast
import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

from harness.deprecated.modules import SPLIT

_NAMES = r"\((?:[^()#]|#.*)*\)|\w+(?: as \w+)?(?:, \w+(?: as \w+)?)*"
#: Matched as text, so that the programs which tests keep in strings are rewritten too.
_FROM_IMPORT = re.compile(rf"^( *)from ((?:harness|tests)[\w.]*) import ({_NAMES})(.*)$", re.MULTILINE)
#: A path in a string or an `import` statement. Elsewhere, `harness.store` is an attribute of a `Harness`.
_PATH = re.compile(r"""(["'`]|\bimport |-m )((?:harness|tests)(?:\.\w+)+)(?::(\w+))?""")


@dataclass
class Renames:
    """`modules` maps old paths to new ones. `names` maps "old.module:Old" to "New" or "new.module:New".

    `attributes` maps the end of an expression, such as "owner.old", to the attribute's new name.
    """

    modules: dict[str, str] = field(default_factory=dict)
    names: dict[str, str] = field(default_factory=dict)
    attributes: dict[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, file: Path, *, is_before_split=True):
        """Read a renamed.toml. Other modules keep their old paths, which the tests thereby exercise.

        Before 0.4.0, the names in `SPLIT` were modules. They are packages in later releases.
        """
        listed = tomllib.loads(file.read_text()) if file.exists() else {}
        modules = (SPLIT if is_before_split else {}) | listed.get("modules", {})
        return cls(modules, listed.get("names", {}), listed.get("attributes", {}))

    def locate(self, module: str, name: str) -> tuple[str, str]:
        """Return the module and name under which `from module import name` is found now."""
        if moved := self.modules.get(f"{module}.{name}"):
            package, _, submodule = moved.rpartition(".")
            return package, submodule
        new_module, _, new_name = self.names.get(f"{module}:{name}", name).rpartition(":")
        return new_module or self.modules.get(module, module), new_name

    def rewrite(self, source: str) -> str:
        """Return `source` with current paths. Imported names keep their old spelling through `as`."""
        imported = self._find_imported_modules(source)
        source = _PATH.sub(self._rewrite_path, _FROM_IMPORT.sub(self._rewrite_import, source))
        for module, local in imported:
            for path in self.names:
                if path.startswith(f"{module}:"):
                    source = self._rewrite_uses(source, local, path)
        for expression, new in self.attributes.items():
            owner, _, old = expression.rpartition(".")
            source = re.sub(rf"(?<={re.escape(owner)}\.){old}\b", new, source)
        return source

    def _rewrite_uses(self, source: str, local: str, path: str) -> str:
        """Rewrite `local.name` and `setattr(local, "name", …)`, where `local` is the module of `path`."""
        module, _, name = self.names[path].rpartition(":")
        owner = f"__import__('pkgutil').resolve_name('{module}')" if module else local
        return re.sub(rf'(?<![\w.]){local}(\.|, "){path.partition(":")[2]}\b', rf"{owner}\g<1>{name}", source)

    def _find_imported_modules(self, source: str) -> list[tuple[str, str]]:
        statements = _FROM_IMPORT.finditer(source)
        return [(f"{it[2]}.{each.name}", each.asname or each.name) for it in statements for each in _parse(it[3])]

    def _rewrite_import(self, statement: re.Match[str]) -> str:
        indent, module, names, rest = statement.groups()
        aliases, by_module = _parse(names), {}
        if all(self.locate(module, each.name) == (module, each.name) for each in aliases):
            return statement[0]
        for each in aliases:
            new_module, name = self.locate(module, each.name)
            local = each.asname or each.name
            by_module.setdefault(new_module, []).append(
                name if name == local and not each.asname else f"{name} as {local}"
            )
        return "\n".join(f"{indent}from {new} import {', '.join(names)}{rest}" for new, names in by_module.items())

    def _rewrite_path(self, found: re.Match[str]) -> str:
        before, path, name = found.groups()
        if name:
            return before + ":".join(self.locate(path, name))
        parts = path.split(".")
        for length in range(len(parts), 1, -1):
            module, rest = ".".join(parts[:length]), parts[length:]
            if rest and f"{module}:{rest[0]}" in self.names:
                return before + ".".join([*self.locate(module, rest[0]), *rest[1:]])
            if module in self.modules:
                return before + ".".join([self.modules[module], *rest])
        return found[0]


def _parse(names: str) -> list[ast.alias]:
    try:
        return ast.parse(f"from module import {names}").body[0].names
    except SyntaxError:  # a template
        return []
