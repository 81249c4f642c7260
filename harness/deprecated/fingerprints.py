"""Keep the fingerprints of errors that the harness raises, when their statements move.

An error without a frame of the application is identified by the file and function that raised it.
"""

#: `file:function` of a statement -> the same in the release that first stored its fingerprint.
RELEASED_PLACES = {
    "observer.py:before_commit": "transaction.py:_check_callbacks",
    "observer.py:reject": "transaction.py:reject",
    "observer.py:verify": "transaction.py:_verify",
    "transaction.py:_commit": "transaction.py:commit",
}
