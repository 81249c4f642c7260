# The Makefile includes this list. To add a campaign, add one line: its name, its command and its description.

CAMPAIGN := $(RUN) tests.campaigns
BROKER_AND_SEED = $(call option,--broker,BROKER) $(call option,--seed,SEED)

campaign.any-message = $(CAMPAIGN).any_message $(call option,--seed,SEED) $(call option,--count,COUNT) $(call option,--revision,REVISION) ## Send generated messages, rows and broadcasts to a worker on harness:// [COUNT=300] [SEED=1] [REVISION=f9263c57]
campaign.bugsink = $(CAMPAIGN).bugsink ## Send dead letters to a real Sentry-compatible server, and read their pages in Chromium
campaign.cancel-race = $(CAMPAIGN).cancellation $(call option,--count,COUNT) $(call option,--adapter,ADAPTER) ## Cancel 1,000 jobs as they commit [COUNT=100] [ADAPTER=async-asyncpg]
campaign.celery-suite = $(CAMPAIGN).celery_suite $(call option,--broker,BROKER) $(if $(K),-k "$(K)") ## Run Celery's integration suite with plain tasks and with jobs [K=test_tasks] [BROKER=redis]
campaign.console-e2e = $(CAMPAIGN).console ## Test the console's permissions, inputs and scale
campaign.crash-sweep = $(CAMPAIGN).crash_sweep $(call option,--adapter,ADAPTER) $(if $(PGBOUNCER),--pgbouncer) ## Inject faults at every fail point [ADAPTER=django] [PGBOUNCER=1]
campaign.differential = $(CAMPAIGN).differential $(if $(K),--only "$(K)") $(call option,--setup,SETUP) $(call option,--revision,REVISION) ## Run common idioms as plain tasks and as jobs on Django, SQLAlchemy, Flask and asyncio (15 min) [K=status] [SETUP=django-bare] [REVISION=b1438cbb]
campaign.failover = $(CAMPAIGN).failover $(BROKER_AND_SEED) $(call option,--jobs,COUNT) $(K) ## Fail over PostgreSQL and the brokers: RABBITMQ4_PREFIX=DIR [K=sentinel] [COUNT=100] [BROKER=rabbitmq]
campaign.failures = $(CAMPAIGN).failures $(call option,--profile,PROFILE) ## Compare failure scenarios with plain Celery [PROFILE=production]
campaign.fuzz = $(CAMPAIGN).state_machine && $(CAMPAIGN).fuzz ## Run the state machine and send 10,000 mutated messages (10 min)
campaign.harmless = $(CAMPAIGN).harmless $(call option,--broker,BROKER) $(if $(K),--only "$(K)") $(call option,--revision,REVISION) ## Compare tracking with plain Celery under faults (15 min) [K="prefork silent"] [BROKER=redis] [REVISION=1643a532]
campaign.incidents = $(CAMPAIGN).incidents $(if $(K),--only "$(K)") ## Play incidents and compare the exact notifications (1 h) [K=backlog]
campaign.libraries = $(CAMPAIGN).libraries $(if $(K),--only "$(K)") ## Run popular libraries as plain tasks and as jobs, in an environment of their own [K=litellm]
campaign.limits = $(CAMPAIGN).limits $(BROKER_AND_SEED) $(if $(SHORT),--short) ## Measure unique jobs and limits under faults (10 min) [SHORT=1] [BROKER=redis] [SEED=1]
campaign.model = $(CAMPAIGN).model ## Model-check the delivery protocol
campaign.order = $(CAMPAIGN).order $(BROKER_AND_SEED) ## Verify the order of 20,000 jobs under failures [BROKER=redis] [SEED=1]
campaign.pairs = $(CAMPAIGN).pairs $(BROKER_AND_SEED) $(call option,--revision,REVISION) $(if $(K),--only "$(K)") ## Run every pair of options, sends, events and workers, and seeded triples [K=unique] [REVISION=20e8a7ea] [BROKER=redis] [SEED=1]
campaign.parity = $(CAMPAIGN).parity $(if $(K),--only "$(K)") $(call option,--revision,REVISION) ## Compare harness:// with plain Celery on Redis, for every setting and option [K=defaults] [REVISION=f9263c57]
campaign.production = $(CAMPAIGN).production $(BROKER_AND_SEED) $(call option,--jobs,SIZE) ## Run a production mix of a million jobs (100 min) [SIZE=10000] [BROKER=rabbitmq] [SEED=1]
campaign.races = RACES=$(or $(RACES),2000) $(RUN) pytest --timeout 0 tests/worker/guarantees/test_races.py ## Race duplicate deliveries [RACES=5000]
campaign.restarts = $(CAMPAIGN).restarts $(BROKER_AND_SEED) ## Restart PostgreSQL and the broker under load [BROKER=redis] [SEED=1]
campaign.rollout = EVERY_REVISION=1 $(RUN) pytest $(foreach name,rollout brokerless tracking jobs_in_flight models_in_flight,tests/compat/migration/test_$(name).py) ## Test released code on newer schemas, and this code on older ones
campaign.silence = $(CAMPAIGN).silence $(BROKER_AND_SEED) $(call option,--revision,REVISION) $(call option,--cases,COUNT) $(if $(K),--only "$(K)") ## Silence the network at each COMMIT (2 hours a broker) [K=acknowledge] [COUNT=10] [REVISION=f9263c57] [BROKER=redis] [SEED=1]
campaign.soak = $(CAMPAIGN).soak $(BROKER_AND_SEED) $(call option,--minutes,MINUTES) ## Kill workers and servers under load, then account for every job [MINUTES=5] [BROKER=redis] [SEED=1]
campaign.sources = $(CAMPAIGN).sources ## Test every kind of source under kills and disconnects (10 min)
campaign.watch-e2e = $(CAMPAIGN).watch ## Test alerts, Prometheus and audit verification end to end

# These campaigns are also targets of their own.
ALIASES := cancel-race celery-suite console-e2e crash-sweep failover failures fuzz limits model order races rollout \
	sources watch-e2e
.PHONY: soak $(ALIASES)
$(ALIASES): %: campaign-%
soak: $(if $(SHAPE),$(if $(filter production,$(SHAPE)),campaign-production),campaign-soak)
	@$(if $^,:,$(error SHAPE must be production, or unset))
