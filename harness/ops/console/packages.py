"""Check for the packages of the `console` extra without importing them."""

from importlib.metadata import PackageNotFoundError, version

lazy from packaging.requirements import Requirement

REQUIREMENTS = (
    "fastapi>=0.173",
    "jinja2>=3.1.2",
    "prometheus-client>=0.20",
    "python-multipart>=0.0.18",
    "uvicorn>=0.27",
)


def find_missing() -> list[str]:
    """Return the console's requirements that are not installed, or only in an older version."""
    return [line for line in REQUIREMENTS if not _is_met(Requirement(line))]


def _is_met(requirement: Requirement) -> bool:
    try:
        return requirement.specifier.contains(version(requirement.name), prereleases=True)
    except PackageNotFoundError:
        return False
