"""`harness dev` of one of the apps here, as a script: run.py DATA [sources | rival] [flower] [configured]."""

import sys
from pathlib import Path

from harness.dev.supervisor import DevRun

apps = {"sources": "sourceapp", "rival": "rivalapp"}
app = "tests.dev." + next((name for word, name in apps.items() if word in sys.argv), "devapp")
pages = {"console": "flower" in sys.argv, "flower": "flower" in sys.argv}
sys.exit(DevRun(app, data=Path(sys.argv[1]), pool_size=1, on_configured="configured" in sys.argv, **pages).run())
