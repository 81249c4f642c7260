"""Check for the packages of the `console` extra without importing them."""

from importlib.util import find_spec

#: Each requirement, and the modules of which it installs at least one. python-multipart renamed its module in 0.0.13.
REQUIREMENTS = {
    "fastapi>=0.115.8": ("fastapi",),
    "jinja2>=3.1.2": ("jinja2",),
    "prometheus-client>=0.20": ("prometheus_client",),
    "python-multipart>=0.0.9": ("python_multipart", "multipart"),
    "uvicorn>=0.27": ("uvicorn",),
}


def find_missing() -> list[str]:
    """Return the console's requirements that are not installed."""
    return [requirement for requirement, modules in REQUIREMENTS.items() if not any(map(find_spec, modules))]
