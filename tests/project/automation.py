"""Run the Makefile and read the hosted workflows."""

import os
import subprocess

from ruamel.yaml import YAML

from tests.rigs.workers import ROOT

WORKFLOWS = ROOT / ".github" / "workflows"


def make(*words, **environment):
    """Run make without the variables of the make that may be running these tests."""
    command = ["make", "--old-file=.venv/.ready", "--old-file=.venv-peers/.ready", *words]
    env = {"PATH": os.environ["PATH"], **environment}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    return done.stderr if done.returncode else done.stdout


def read_matrix(workflow, job):
    return YAML(typ="safe").load(WORKFLOWS / workflow)["jobs"][job]["strategy"]["matrix"]
