"""Fill a process with classes and functions, as importing a large application does."""

import marshal
from types import ModuleType

_CLASS = """
class Model{number}:
    fields = {{f"field_{{n}}": [n, str(n)] for n in range(5)}}

    def save(self, force=False):
        return [name for name in self.fields if force]

    def describe(self, prefix="model {number}"):
        return f"{{prefix}}: {{len(self.fields)}}"
"""


def load_modules(count: int) -> list[ModuleType]:
    """Return `count` modules of about 80 KiB each. As on import, each has code objects of its own."""
    source = "".join(_CLASS.format(number=number) for number in range(20))
    compiled = marshal.dumps(compile(source, "<ballast>", "exec"))
    modules = [ModuleType(f"ballast{number}") for number in range(count)]
    for module in modules:
        exec(marshal.loads(compiled), vars(module))
    return modules
