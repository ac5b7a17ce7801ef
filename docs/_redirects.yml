# Released pages that were renamed or removed, and where they are now. A section needs a line only if the page's
# successor does not have its anchor. The classes and methods of the reference are found by name (_static/moved.js.jinja).
explanation/comparison: which-tool
explanation/comparison#libraries-and-the-servers-that-they-need: which-tool#feature-matrix
explanation/comparison#servers-with-discovery-and-configuration: which-tool#consul
explanation/comparison#what-is-missing-here: which-tool#limitations
explanation/comparison#how-fast: explanation/speed
explanation/index: explanation/guarantees

how-to/answer-dns-questions: how-to/dns-service-discovery
how-to/change-the-members: how-to/cluster-membership
how-to/give-programs-users: how-to/authentication
how-to/run-a-cluster-by-hand: how-to/static-clusters
how-to/run-under-gunicorn-and-celery: how-to/use-with-gunicorn
how-to/undo-a-mistake: how-to/recover-deleted-keys
how-to/work-through-a-queue: how-to/job-queues

operations: how-to/index
operations#flags: reference/flags
operations#the-data-directory: reference/server#the-data-directory
operations#what-is-guaranteed: explanation/guarantees
operations#what-the-exit-codes-mean: reference/server#exit-codes
operations#space: sizing
operations#monitoring: how-to/monitor-a-cluster

reference/recipes: reference/index
reference/recipes#what-they-have-in-common: reference/conventions
reference/recipes#permissions: reference/permissions
reference/recipes#sessions-and-what-they-hold: reference/sessions
reference/recipes#locks: reference/locks#locks
reference/recipes#limits-on-calls-a-second: reference/primitives#rate-limiting
reference/recipes#elections: reference/locks#elections
reference/recipes#services: reference/discovery#services
reference/recipes#load-balancing: reference/discovery#load-balancing
reference/recipes#how-instances-are-written: reference/discovery#registration-formats
reference/recipes#topics: reference/pubsub#topics
reference/recipes#configuration: reference/config
reference/recipes#queues-and-pools-of-workers: reference/jobs#queues-and-worker-pools
reference/recipes#things-that-happen-once-or-at-set-times: reference/jobs#one-time-and-cron-jobs
reference/recipes#partitions-and-groups: reference/primitives#partitions-and-groups
reference/recipes#waiting-for-each-other: reference/primitives#barriers-and-latches
reference/recipes#numbers: reference/primitives#counters-and-sequences
reference/recipes#keys-in-memory: reference/primitives#local-cache
reference/recipes#transactions-as-functions: reference/primitives#software-transactional-memory
reference/recipes#errors: reference/errors
