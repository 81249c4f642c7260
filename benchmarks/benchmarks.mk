# The Makefile includes this list. To add a benchmark, add one line: its name, its command and its description.

# Without ARGS, a benchmark updates its section of the results. The manual's chart is drawn from them.
PUBLISH = $(or $(ARGS),--results benchmarks/RESULTS.md) && $(BIN)/python docs/make/pictures.py

bench.all = $(RUN) benchmarks.all $(PUBLISH) ## Measure every published figure, and rewrite benchmarks/RESULTS.md (1 h) [ARGS="--skip peers"]
bench.console = $(RUN) benchmarks.console $(PUBLISH) ## Measure the console's pages with 20 users and large tables (4 min) [ARGS="--rows 1000000"]
bench.counts = $(RUN) benchmarks.counts $(ARGS) ## Count the Python calls, statements and PostgreSQL instructions of a job (2 min)
bench.distance = $(RUN) benchmarks.distance $(PUBLISH) ## Measure round trips and rates with PostgreSQL a millisecond away (6 min) [ARGS="--only async"]
bench.failing = $(RUN) benchmarks.failing $(PUBLISH) ## Measure dead letters, retries and replays (2 min) [ARGS="--one-cause --jobs 50000"]
bench.footprint = $(RUN) benchmarks.footprint $(PUBLISH) ## Count the connections, processes and idle queries of one and of six workers (5 min)
bench.headline = $(RUN) benchmarks --headline $(PUBLISH) ## Measure only the headline profiles (5 min)
bench.history = $(RUN) benchmarks.history $(PUBLISH) ## Measure the run history's disk, WAL, searches and effect on throughput (3 min)
bench.kills = $(RUN) benchmarks.kills $(PUBLISH) ## Count the tasks that run twice when a worker is killed, on every pool (4 min) [ARGS="--pool gevent"]
bench.limits = $(RUN) benchmarks.limits $(PUBLISH) ## Measure what limits cost, and how fully a backlog uses them
bench.no-broker = $(RUN) benchmarks.no_broker $(PUBLISH) ## Measure harness:// beside Redis and other queues in PostgreSQL (4 min)
bench.transport-counts = $(RUN) benchmarks.transport_counts $(ARGS) ## Count the statements, plans and buffers of each step on harness://
bench.peers = $(RUN) benchmarks.peers $(PUBLISH) ## Compare with other job queues and a hand-written fence (9 min per broker)
bench.rehearsal = $(RUN) benchmarks.rehearsal $(PUBLISH) ## Measure how long the rehearsal of a job with ten faults takes (1 min)
bench.relay = $(RUN) benchmarks.relay $(PUBLISH) ## Measure the relay's latency and throughput (5 min per broker)
bench.scale = $(RUN) benchmarks.scale $(call option,--rows,ROWS) $(PUBLISH) ## Measure jobs, pruning and queries with 10 million fences (5 min) [ROWS=50]
bench.senders = $(RUN) benchmarks.senders $(PUBLISH) ## Race 1,000 requests against the tasks that they send, on Django and FastAPI (2 min) [ARGS="--requests 100"]
bench.stalls = $(RUN) benchmarks.stalls $(PUBLISH) ## Measure jobs behind many tenants, a backlog, a fan-out, a lock and a long snapshot (5 min)
bench.steady = $(RUN) benchmarks.steady $(PUBLISH) ## Measure the CPU time and statements of a job at ten a second (6 min) [ARGS="--revision HEAD~1"]
bench.throughput = $(RUN) benchmarks $(PUBLISH) ## Compare jobs with plain Celery in each profile (45 min) [ARGS="--profile bare"]
bench.waiting = $(RUN) benchmarks.waiting $(PUBLISH) ## Measure the throughput and connections of jobs that wait for a slow service (4 min)
bench.width = $(RUN) benchmarks.width $(PUBLISH) ## Time the features through every interface, at two sizes (15 min) [ARGS="--only cli"]

bench-all bench-peers bench-no-broker bench-steady bench-waiting: $(READY_FOR_PEERS)
