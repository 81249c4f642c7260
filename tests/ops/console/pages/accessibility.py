"""Check a page's accessibility with axe."""

from __future__ import annotations

from typing import Any

from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Page

WIDE, PHONE = 1280, 360
#: The axe rules for colour, which take four fifths of its time.
COLOURS = ["color-contrast", "link-in-text-block"]
#: Runs them only on text styles (colour, size, weight, background) that have not passed yet.
NEW_LOOKS = """async (rules) => {
    const passed = (window.passed ??= new Set()), behind = new Map(), looks = new Map();
    for (const element of document.querySelectorAll("body, body *")) {
        const style = getComputedStyle(element), box = element.getBoundingClientRect();
        const own = [style.backgroundColor, style.backgroundImage, style.opacity].join();
        const around = behind.get(element.parentElement) ?? "";
        behind.set(element, own === "rgba(0, 0, 0, 0),none,1" ? around : around + own);
        const text = [...element.childNodes].some((node) => node.nodeType === Node.TEXT_NODE && node.data.trim());
        if ((text || element.matches("input, select, textarea")) && box.width > 1 && box.bottom > 0)
            looks.set(element, [element.tagName, style.color, style.fontSize, style.fontWeight,
                style.textDecorationLine, behind.get(element)].join());
    }
    const include = [...looks.keys()].filter((element) => !passed.has(looks.get(element)));
    if (!include.length) return [];
    const found = await axe.run({include}, {runOnly: rules, elementRef: true});
    for (const {nodes} of found.passes) for (const {element} of nodes) passed.add(looks.get(element));
    return found.violations;
}"""
#: Rows with the same elements and classes as an earlier row.
ALIKE = """() => {
    const shape = (row) => [row, ...row.querySelectorAll("*")].map((each) => [each.tagName, each.className]).join();
    const seen = new Set(), rows = [...document.querySelectorAll("tbody tr, li")];
    return rows.filter((row) => seen.has(shape(row)) || !seen.add(shape(row)));
}"""


def violations(page: Page, *, alike: bool = True) -> list[str]:
    """Return one line per axe violation. `alike` includes rows that repeat an earlier row's structure."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(AXE_SCRIPT)
    context = "document" if alike else f"{{include: document, exclude: ({ALIKE})()}}"
    options = {"resultTypes": ["violations"], "rules": {name: {"enabled": False} for name in COLOURS}}
    found = page.evaluate(f"(options) => axe.run({context}, options).then((found) => found.violations)", options)
    return _lines(found) + colours(page)


def colours(page: Page) -> list[str]:
    """Return only the colour violations."""
    return _lines(page.evaluate(NEW_LOOKS, COLOURS))


def _lines(found: list[dict[str, Any]]) -> list[str]:
    return [f"{each['id']}: {node['html'][:200]}" for each in found for node in each["nodes"]]
