"""Name the sender's open transactions in a job's message, so that the job can wait for their end.

`in_sqlalchemy` and `in_django` find the transactions, `naming` asks PostgreSQL about them, and `messages` writes the
header. `harness.delivery.senders` does the waiting.
"""
