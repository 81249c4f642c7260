"""Django code leaves the same data in a job as in a plain function, or fails with an error that names the fix."""

import json
import os
import re
import subprocess
import sys

import pytest

from tests.rigs.workers import ROOT

SOURCE = (ROOT / "tests/transaction/django/django_cases.py").read_text()
CASES, CHECKS = (re.findall(rf"@{kind}\ndef (\w+)", SOURCE) for kind in ("case", "check"))
STALE = "read public.ledger through .*allow_stale_reads"
REJECTED = {
    "callback_reads_a_list_that_is_reused": "on_commit callback that uses an argument.*a copy",
    "callback_saves_a_model_that_changes": "on_commit callback that uses row.note.*a copy",
    "callbacks_read_a_global_in_a_loop": "reads the global tenant,",
    "callbacks_read_a_global_item_in_a_loop": r"reads the global options\['locale'\]",
    "callbacks_read_a_global_attribute_in_a_loop": "reads the global config.region",
    "callbacks_read_a_class_attribute_in_a_loop": "reads the global Request.user",
    "callbacks_read_a_global_in_a_method": "reads the global tenant,",
    "callbacks_read_a_global_in_another_module": "reads the global tenant,",
    "callbacks_read_a_global_that_a_method_updates": r"reads the global options\['locale'\]",
    "queries_after_a_swallowed_error": "A statement failed and the handler continued",
    "closes_with_a_search_path": "closed its connection after setting search_path",
    "switches_off_autocommit": "set_autocommit",
    "reads_updated_row_elsewhere": STALE,
    "reads_copied_row_elsewhere": STALE,
    "writes_under_a_lock_elsewhere": r"django_cases.py:\d+ released an advisory lock",
    "threads_read_new_rows": STALE,
    "threads_update_new_rows": "wrote from another thread",
    "threads_wait_for_changed_rows": "used rows in another thread",
    "outside_rolls_back_a_change_to_the_jobs_rows": "was rolled back after",
}


def run_cases(servers, driver, module, **variables):
    url = servers.databases().make()
    variables |= {"ADAPTER": f"django-{driver}", "HARNESS_DATABASE_URL": url, "BROKER_URL": "memory://"}
    command = [sys.executable, "-m", module]
    done = subprocess.run(
        command, env=os.environ | variables, cwd=ROOT, stdout=subprocess.PIPE, check=True, timeout=240
    )
    servers.databases().drop(url)
    return json.loads(done.stdout)


@pytest.fixture(scope="module", params=["psycopg2", "psycopg"])
def results(request, servers):
    return run_cases(servers, request.param, "tests.transaction.django.django_cases")


@pytest.mark.slow
def test_installed_job_has_the_same_outcomes(servers, tmp_path):
    (folder := tmp_path / "site-packages").mkdir()
    (folder / "django_cases.py").write_text(SOURCE)
    results = run_cases(servers, "psycopg2", "django_cases", PYTHONPATH=str(folder))
    assert [name for name in CASES if name not in REJECTED and results[name][0] != results[name][1]] == []
    for name, problem in REJECTED.items():
        assert re.search(f"^TransactionRefused.*{problem}", results[name][1]["error"]), name


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_job_matches_plain_function_or_is_rejected(results, name):
    plain, job = results[name]
    assert plain["error"] == ""
    if name in REJECTED:
        assert re.search(f"^TransactionRefused.*{REJECTED[name]}.*atomic=False", job["error"]), job
        assert job["data"][1:] == [[["old", "", "old"]], [], []]
    else:
        assert job == plain


@pytest.mark.parametrize("name", CHECKS)
def test_django_adapter(results, name):
    assert not results[name], results[name]
