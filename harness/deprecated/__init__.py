"""Aliases for names that earlier releases offered. `docs/reference/upgrade-notes.md` lists their replacements.

`imports` maps module paths and `names` maps everything else, except command lines, which `harness.ops.cli.deprecated`
translates. No alias raises a `DeprecationWarning`, because that would break test suites that run with `-W error`.
"""
