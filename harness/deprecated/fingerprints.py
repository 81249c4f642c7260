"""Keep the fingerprints of errors that the harness raises, when their statements move.

An error without a frame of the application is identified by the file and function that raised it.
"""

#: A module's path in the package -> its released file name. Folders are not part of a fingerprint.
RELEASED_FILES = {
    "db/shared_connection.py": "turns.py",
    "transaction/app_connections.py": "lending.py",
    "transaction/django/adapter.py": "django_adapter.py",
    "transaction/django/app_connections.py": "django_lending.py",
    "transaction/django/database.py": "django_settings.py",
    "transaction/django/outside.py": "django_outside.py",
    "transaction/django/proxy.py": "django_connection.py",
    "transaction/proxy.py": "borrowed.py",
}
#: `path:function` -> its released `file:function`, for functions that were renamed or changed modules.
RELEASED_FUNCTIONS = {
    "transaction/observer.py:before_commit": "transaction.py:_check_callbacks",
    "transaction/observer.py:reject": "transaction.py:reject",
    "transaction/observer.py:verify": "transaction.py:_verify",
    "transaction/proxy.py:_get_checked_out": "borrowed.py:_get_lent",
    "transaction/transaction.py:_commit": "transaction.py:commit",
}
