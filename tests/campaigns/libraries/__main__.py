"""Run each program of `django_app` and `async_app` as a plain task and as a job, on a real worker.

Exits with 0 if each job says the same as its plain task, leaves the same rows and logs no warning. The exceptions are
in `REFUSED`, whose jobs must leave no row and name the fix, and in `WARNED`.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from tests.campaigns.libraries import services
from tests.rigs.servers import Servers, end_on_sigterm
from tests.rigs.workers import ROOT, Worker
from tests.transaction.libraries.site import Site, open_site

REFUSED = {
    "langchain_tool_writes": "wrote from another thread",
    "litellm_callback_never_ends": "of litellm, which had to be cancelled",
    "mysql_insert": "job.outside_transaction()",
    "mysql_replace": "job.outside_transaction()",
    "mysql_upsert": "job.outside_transaction()",
    "mysql_insert_through_sqlalchemy": "job.outside_transaction()",
}
WARNED = {"mysql_call"}
_PROGRAM = re.compile(r"@program\n(?:async )?def (\w+)")


class LibrariesWorker(Worker):
    """A worker in the campaign's environment."""

    start_timeout = 600.0

    def _process(self, arguments: list[str]) -> subprocess.Popen[bytes]:
        command = [services.ENVIRONMENT / "bin" / "python", "-m", "celery", *arguments]
        with self.log.open("ab") as log:
            return subprocess.Popen(
                command, cwd=ROOT, env=self.environment, stdout=log, stderr=log, start_new_session=True
            )


def find_problem(site: Site, name: str) -> str | None:
    """Run one program in both forms, and describe what is wrong with them."""
    plain, job = site.run(name, "plain"), site.run(name, "job")
    if plain.error or not (plain.said or plain.rows):
        return f"the plain task has failed, or done nothing: {plain}"
    if name in REFUSED:
        return None if REFUSED[name] in job.error and not job.rows else f"expected a refusal: {job}"
    is_alike = (job.error, job.said, job.rows, bool(job.warnings)) == ("", plain.said, plain.rows, name in WARNED)
    return None if is_alike else f"{plain} differs from {job}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="run the programs whose names contain this")
    only = parser.parse_args().only
    end_on_sigterm()
    services.install()
    folder = Path(tempfile.mkdtemp(prefix="libraries-"))
    print(f"logs: {folder}", flush=True)
    problems: list[str | None] = []
    with ExitStack() as stack:
        environment = stack.enter_context(services.running_api()) | stack.enter_context(services.running_mysql(folder))
        servers = stack.enter_context(closing(Servers()))
        for app in ("django_app", "async_app"):
            source = Path(__file__).with_name(f"{app}.py").read_text()
            names = [name for name in _PROGRAM.findall(source) if only in name]
            if not names:
                continue
            (folder / app).mkdir()
            with open_site(servers, folder / app, f"{__package__}.{app}", environment, LibrariesWorker) as site:
                for name in names:
                    problems.append(problem := find_problem(site, name))
                    print(f"{name}: {problem or ('refused' if name in REFUSED else 'alike')}", flush=True)
    failed = sum(map(bool, problems))
    print(f"libraries: programs={len(problems)} failed={failed}")
    if failed or not problems:
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
