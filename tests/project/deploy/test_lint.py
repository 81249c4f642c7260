"""Lint compose.yaml, the Containerfile and the systemd units, and check that their timeouts agree."""

from __future__ import annotations

import json
import re
import runpy
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from ruamel.yaml import YAML

import celeryconfig
import harness
from harness.settings import AlertChannel, Settings, read_settings
from tests.project.deploy.composed import COMPOSE, CONTAINERFILE, OURS, SERVICES, image_command, instruction
from tests.rigs.workers import ROOT

BIN = Path(sys.executable).parent
HARD_LIMIT = celeryconfig.task_time_limit
OUTAGE_HOLD = Settings.model_fields["outage_hold"].default


def seconds(text: str) -> int:
    """Parse a Compose or systemd duration."""
    units = {"ms": 0.001, "s": 1, "min": 60, "m": 60, "h": 3600, "": 1}
    return int(sum(float(count) * units[unit] for count, unit in re.findall(r"(\d+)(ms|min|s|m|h|$)", text)))


def run(*command: object, stdin: str = "") -> subprocess.CompletedProcess[str]:
    words = [str(word) for word in command]
    return subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=300)


@pytest.mark.process
def test_compose_file_matches_its_schema(tmp_path: Path) -> None:
    check = [BIN / "check-jsonschema", "--builtin-schema", "vendor.compose-spec"]
    done = run(*check, ROOT / "compose.yaml")
    assert done.returncode == 0, done.stdout
    wrong = tmp_path / "compose.yaml"
    wrong.write_text((ROOT / "compose.yaml").read_text().replace("stop_grace_period", "stop_grace"))
    assert run(*check, wrong).returncode == 1


@pytest.mark.process
def test_containerfile_passes_hadolint() -> None:
    done = run(BIN / "hadolint", ROOT / "Containerfile")
    assert (done.returncode, done.stdout) == (0, "")
    assert run(BIN / "hadolint", "-", stdin=CONTAINERFILE.replace("3.15.1-slim-bookworm", "latest")).returncode == 1


def test_image_has_one_base_and_no_secrets() -> None:
    bases = [line.split()[0] for line in instruction("FROM")]
    assert len(set(bases)) == 1, "both stages have the same Python"
    assert re.fullmatch(r"docker\.io/library/python:\d+\.\d+\.\d+-slim-\w+", bases[0])
    last = CONTAINERFILE[CONTAINERFILE.rindex("\nFROM ") :]
    assert int(re.search(r"^USER (\d+)", last, re.MULTILINE)[1]) > 0  # type: ignore[index]
    assert instruction("STOPSIGNAL") == ["SIGTERM"]
    for name in ("ENTRYPOINT", "CMD"):
        [command] = instruction(name)
        assert isinstance(json.loads(command), list), "exec form: a shell as process 1 would keep SIGTERM for itself"
    for line in instruction("ENV") + instruction("ARG"):
        assert not re.search(r"(?i)passw|secret|token|://", line)


@pytest.mark.process
def test_build_context_includes_copied_files(tmp_path: Path) -> None:
    """.dockerignore excludes none of them, and they are enough to build the package."""
    let_through = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    for arguments in instruction("COPY"):
        if arguments.startswith("--from"):
            continue
        *sources, _ = arguments.split()
        for source in sources:
            assert source.split("/")[0] in let_through, source
            assert (ROOT / source).exists(), source
    for source in ("pyproject.toml", "README.md", "LICENSE", "pytest_job_harness.py"):
        shutil.copy(ROOT / source, tmp_path)
    for source in ("alembic", "harness"):
        shutil.copytree(ROOT / source, tmp_path / source, ignore=shutil.ignore_patterns("__pycache__"))
    done = run(BIN / "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", tmp_path / "wheels", tmp_path)
    assert done.returncode == 0, done.stderr
    [wheel] = (tmp_path / "wheels").iterdir()
    listed = run(sys.executable, "-m", "zipfile", "--list", wheel).stdout
    assert "harness/migrations/versions/0001_tables.py" in listed
    assert wheel.name.startswith(f"celery_job_harness-{harness.__version__}-")


@pytest.mark.process
def test_compose_file_has_no_secrets() -> None:
    for name, service in SERVICES.items():
        for key, value in service.get("environment", {}).items():
            assert not re.search(r"(?i)pass|secret|token|auth", key), (name, key)
            assert "://" not in str(value), (name, key)
    assert not re.search(r"://[^/\s]*:[^/\s]*@", (ROOT / "compose.yaml").read_text())
    assert "deploy/secrets/" in (ROOT / ".gitignore").read_text().splitlines()
    assert not run("git", "-C", ROOT, "ls-files", "deploy/secrets").stdout


@pytest.mark.parametrize("name", SERVICES)
def test_compose_service_is_hardened(name: str) -> None:
    service = SERVICES[name]
    if name in OURS:
        assert service["cap_drop"] == ["ALL"]
        assert service["read_only"]
        assert service["command"] is not None
        assert image_command(service)[0] in ("celery", "python"), "no shell in between"
    else:
        assert re.fullmatch(r"docker\.io/library/\w+:\d[\w.-]*", service["image"]), "a version, not latest"
        assert "healthcheck" in service
    for address in service.get("ports", ()):
        assert address.startswith("127.0.0.1:")
    for mount in service.get("volumes", ()):
        assert mount.split(":")[0] in COMPOSE["volumes"]
    if "healthcheck" in service:
        check = service["healthcheck"]
        assert seconds(check["timeout"]) <= seconds(check["interval"])


@pytest.mark.parametrize("name", ["worker", "relay", "beat", "metrics", "console", "flower"])
def test_services_wait_for_their_dependencies(name: str) -> None:
    """The servers start first, then the migration, then the other services."""
    conditions = {other: needs["condition"] for other, needs in SERVICES[name]["depends_on"].items()}
    assert conditions == {
        "migrate": "service_completed_successfully",
        "ledger": "service_completed_successfully",
        "rabbitmq": "service_healthy",
    }
    for first in ("migrate", "ledger"):
        assert SERVICES[first]["depends_on"] == {"postgres": {"condition": "service_healthy"}}
        assert SERVICES[first]["restart"] == "on-failure:5"
    assert SERVICES[name]["restart"] == "unless-stopped"


def test_timeouts_exceed_the_task_time_limit() -> None:
    worker, postgres = SERVICES["worker"], SERVICES["postgres"]
    assert seconds(worker["stop_grace_period"]) > HARD_LIMIT, "a running job has time to finish"
    settings = dict(word.split("=", 1) for word in postgres["command"] if "=" in word)
    assert seconds(settings["idle_in_transaction_session_timeout"]) > HARD_LIMIT
    [content] = [config["content"] for config in COMPOSE["configs"].values()]
    timeout = int(re.search(r"^consumer_timeout = (\d+)$", content, re.MULTILINE)[1]) / 1000  # type: ignore[index]
    assert timeout > HARD_LIMIT + OUTAGE_HOLD
    assert worker["environment"]["HARNESS_RELAY"] == "off", "the relay has a service of its own"
    assert SERVICES["beat"]["volumes"] == ["beat:/var/lib/beat"]
    assert any(word.startswith("--schedule=/var/lib/beat/") for word in SERVICES["beat"]["command"])


UNITS = {path.name: path.read_text() for path in sorted((ROOT / "deploy" / "systemd").glob("*.service"))}
_SERVICE = """
    Type User EnvironmentFile WorkingDirectory ExecStartPre ExecStart Restart RestartSec KillMode TimeoutStopSec
    OOMPolicy StateDirectory Environment NoNewPrivileges ProtectSystem PrivateTmp ProtectHome
"""
KEYS = {"Unit.Description", "Unit.After", "Unit.Wants", "Unit.StartLimitIntervalSec", "Install.WantedBy"}
KEYS |= {f"Service.{key}" for key in _SERVICE.split()}


def parsed(unit: str) -> Mapping[str, list[str]]:
    """Map each `Section.Key` to its values, in order."""
    found: dict[str, list[str]] = {}
    section = ""
    for line in re.sub(r"\\\n\s*", " ", unit).splitlines():
        if header := re.fullmatch(r"\[(\w+)\]", line):
            section = header[1]
        elif line and not line.startswith("#"):
            key, value = line.split("=", 1)
            found.setdefault(f"{section}.{key}", []).append(value)
    return found


def test_every_process_has_a_unit() -> None:
    assert set(UNITS) == {
        "ledger-migrate.service", "ledger-worker.service", "ledger-relay.service", "ledger-beat.service",
        "ledger-flower.service", "ledger-console.service", "ledger-metrics.service",
    }  # fmt: skip


@pytest.mark.parametrize("name", UNITS)
def test_unit_has_the_documented_settings(name: str) -> None:
    unit = parsed(UNITS[name])
    [command] = unit["Service.ExecStart"]
    assert command.startswith("/opt/ledger/.venv/bin/celery -A examples.github_ledger.app ")
    assert unit["Service.User"] == ["ledger"]
    assert unit["Service.EnvironmentFile"] == ["/etc/ledger/env"]
    assert "Environment.Password" not in unit
    program = name.removesuffix(".service").removeprefix("ledger-")
    ours: list[Any] = SERVICES[program]["command"]
    same = [word for word in ours if not word.startswith(("--schedule", "--address", "--host"))]
    assert [word for word in same if word not in command.split()] == [], "the commands of compose.yaml, which are run"
    if program == "migrate":
        assert unit["Service.Type"] == ["oneshot"]
        return
    assert unit["Service.Restart"] == ["always"]
    # Only the main process may get SIGTERM: pool processes would abort their jobs.
    assert unit["Service.KillMode"] == ["mixed"]
    if program == "worker":
        assert seconds(unit["Service.TimeoutStopSec"][0]) > HARD_LIMIT
        assert unit["Service.OOMPolicy"] == ["continue"]


@pytest.mark.process
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    """Keys and sections are always checked, and systemd verifies the units if it is installed."""
    for name, unit in UNITS.items():
        assert set(parsed(unit)) <= KEYS, name
        # `verify` requires the program, user and directory, which exist only on a deployed host.
        text = re.sub(r"/opt/ledger/.venv/bin/\w+", "/bin/true", unit).replace("WorkingDirectory=/opt/ledger", "")
        (tmp_path / name).write_text(re.sub(r"^(User|EnvironmentFile)=.*\n", "", text, flags=re.MULTILINE))
    if (systemd := shutil.which("systemd-analyze")) is None:
        return
    paths = [tmp_path / name for name in UNITS]
    done = run(systemd, "verify", "--man=no", *paths)
    findings = [line for line in done.stderr.splitlines() if any(name in line for name in UNITS)]
    assert findings == []
    (tmp_path / "ledger-beat.service").write_text(UNITS["ledger-beat.service"].replace("KillMode=mixed", "KillMode=x"))
    assert "Failed to parse kill mode" in run(systemd, "verify", "--man=no", tmp_path / "ledger-beat.service").stderr


def test_kubernetes_probes_match_the_workers_endpoints() -> None:
    documents = list(YAML(typ="safe").load_all(ROOT / "deploy/kubernetes/ledger.yaml"))
    pods = {one["metadata"]["name"]: one["spec"]["template"]["spec"] for one in documents}
    programs = {pod["containers"][0]["args"][0] for pod in pods.values()}
    assert programs == {"harness", "worker", "beat"}
    assert {pod["containers"][0]["image"] for pod in pods.values()} == {OURS["worker"]["image"]}
    pod = pods["ledger-worker"]
    assert pod["terminationGracePeriodSeconds"] > HARD_LIMIT
    [worker] = pod["containers"]
    environment = {one["name"]: one["value"] for one in worker["env"]}
    [port] = worker["ports"]
    assert environment == {"HARNESS_METRICS_PORT": str(port["containerPort"]), "HARNESS_METRICS_HOST": "0.0.0.0"}
    asked = {kind: worker[kind]["httpGet"] for kind in ("startupProbe", "livenessProbe", "readinessProbe")}
    live, ready = {"path": "/live", "port": port["name"]}, {"path": "/ready", "port": port["name"]}
    assert asked == {"startupProbe": live, "livenessProbe": live, "readinessProbe": ready}


def test_kubernetes_environment_opens_the_probe_port_of_any_app(monkeypatch: pytest.MonkeyPatch) -> None:
    def read(**conf: Any) -> tuple[int | None, str]:
        settings = read_settings(Celery("any", set_as_current=False), {"database_url": "postgresql:///any", **conf})
        return settings.metrics_port, settings.metrics_host

    for variable in read_containers()["ledger-worker"]["env"]:
        monkeypatch.setenv(variable["name"], variable["value"])
    assert read() == (9809, "0.0.0.0")
    assert read(metrics_port=9000) == (9000, "127.0.0.1")
    monkeypatch.setenv("HARNESS_METRICS_PORT", "tcp://127.0.0.1:9808")
    assert read() == (None, "127.0.0.1")


def test_kubernetes_containers_request_cpu_and_memory() -> None:
    for name, container in read_containers().items():
        assert container["resources"]["requests"].keys() == {"cpu", "memory"}, name


def test_kubernetes_beat_runs_alone_and_keeps_its_schedule() -> None:
    documents = YAML(typ="safe").load_all(ROOT / "deploy/kubernetes/ledger.yaml")
    [beat] = [one["spec"] for one in documents if one["metadata"]["name"] == "ledger-beat"]
    assert (beat["replicas"], beat["strategy"]) == (1, {"type": "Recreate"})
    pod = beat["template"]["spec"]
    [volume], [container] = pod["volumes"], pod["containers"]
    [mount] = container["volumeMounts"]
    claim = YAML(typ="safe").load(ROOT / "deploy/kubernetes/beat-volume.yaml")
    assert volume == {"name": mount["name"], "persistentVolumeClaim": {"claimName": claim["metadata"]["name"]}}
    assert f"--schedule={mount['mountPath']}/schedule" in container["args"]
    assert f"USER 10001:{pod['securityContext']['fsGroup']}" in CONTAINERFILE


def test_beat_and_the_console_have_the_workers_alert_channels(monkeypatch: pytest.MonkeyPatch) -> None:
    containers = read_containers()
    assert containers["ledger-console"]["args"] == ["harness", "console"]
    for name in ("beat", "console"):
        assert containers[f"ledger-{name}"]["envFrom"] == containers["ledger-worker"]["envFrom"]
        assert SERVICES[name]["env_file"] == SERVICES["worker"]["env_file"]
    assert "'.[metrics,alerts,console]'" in CONTAINERFILE
    for variable in ("ALERT_URL", "HEARTBEAT_URL"):
        monkeypatch.setenv(variable, "set")
    channels = runpy.run_path(str(ROOT / "celeryconfig.py"))["harness_alerts"]
    assert [AlertChannel(**channel).type for channel in channels] == ["apprise", "heartbeat"]


def test_every_deployment_creates_the_tables_as_compose_does() -> None:
    command = image_command(SERVICES["ledger"])
    [job, *_] = YAML(typ="safe").load_all(ROOT / "deploy/kubernetes/ledger.yaml")
    [first] = job["spec"]["template"]["spec"]["initContainers"]
    assert (first["command"], first["image"]) == (command, OURS["ledger"]["image"])
    unit = parsed(UNITS["ledger-migrate.service"])
    assert unit["Service.ExecStartPre"] == [f"/opt/ledger/.venv/bin/{' '.join(command)}"]


def test_kubernetes_serves_metrics_as_compose_does() -> None:
    assert read_containers()["ledger-metrics"]["args"] == SERVICES["metrics"]["command"]


def test_image_creates_its_group_and_installs_the_pinned_versions() -> None:
    [user] = instruction("USER")
    assert f"groupadd --gid {user.partition(':')[2]} app" in CONTAINERFILE
    assert "pip install --constraint constraints.txt " in CONTAINERFILE


def read_containers() -> dict[str, Any]:
    documents = YAML(typ="safe").load_all(ROOT / "deploy/kubernetes/ledger.yaml")
    return {one["metadata"]["name"]: one["spec"]["template"]["spec"]["containers"][0] for one in documents}
