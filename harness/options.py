"""Every option of a job. Validation, the check for typos and the reference derive from `OPTIONS`."""

from harness.features.limits.option import LIMITS
from harness.features.status.option import STATUS
from harness.features.unique.option import UNIQUE
from harness.jobs.options import CORE_OPTIONS, document_options
from harness.jobs.options.option import Option
from harness.jobs.task import JobTask

#: In the order of the reference, of their checks and of their steps.
OPTIONS: tuple[Option, ...] = (*CORE_OPTIONS, STATUS, UNIQUE, LIMITS)

document_options(JobTask, OPTIONS)
