# The order of the pages. It stands here and not in the pages, which a git host shows as well.
root: index
subtrees:
  - caption: Guides
    entries:
      - file: getting-started
      - file: tutorials/index
        subtrees:
          - entries:
              - file: tutorials/locks
              - file: tutorials/leader-election
              - file: tutorials/discover-services
              - file: tutorials/hot-configuration
              - file: tutorials/publish-subscribe
              - file: tutorials/build-a-shop
      - file: examples
      - file: how-to/index
        subtrees:
          - entries:
              - file: how-to/use-with-fastapi
              - file: how-to/use-with-flask
              - file: how-to/use-with-django
              - file: how-to/use-with-celery
              - file: how-to/use-with-gunicorn
              - file: how-to/shut-down-and-deploy
              - file: how-to/call-a-service
              - file: how-to/test-your-code
              - file: how-to/trace-and-monitor-services
              - file: how-to/background-tasks
              - file: how-to/migrate-from-celery
              - file: how-to/choose-a-queue
              - file: how-to/job-queues
              - file: how-to/hand-off-work
              - file: how-to/idempotency
              - file: how-to/cron-jobs
              - file: how-to/rate-limiting
              - file: how-to/fence-a-database-write
              - file: how-to/change-configuration-safely
              - file: how-to/use-feature-flags
              - file: how-to/configure-nginx-and-haproxy
              - file: how-to/run-any-program
              - file: how-to/run-cron-jobs-and-scripts
              - file: how-to/dns-service-discovery
              - file: how-to/use-with-other-languages
      - file: etcd-client
      - file: kvctl
      - file: console
  - caption: Operations
    entries:
      - file: how-to/on-call
      - file: troubleshooting
        subtrees:
          - entries:
              - file: troubleshooting-applications
              - file: troubleshooting-clusters
      - file: sizing
      - file: how-to/run-without-a-server
      - file: how-to/deploy-a-cluster
      - file: how-to/secure-a-cluster
      - file: how-to/authentication
      - file: how-to/back-up-and-restore
      - file: how-to/recover-deleted-keys
      - file: how-to/monitor-a-cluster
      - file: how-to/upgrade-a-cluster
      - file: how-to/cluster-membership
      - file: how-to/run-on-kubernetes
      - file: how-to/static-clusters
      - file: how-to/move-to-an-etcd-cluster
      - file: how-to/move-from-an-etcd-cluster
  - caption: Concepts
    entries:
      - file: which-tool
      - file: explanation/guarantees
      - file: trust
      - file: explanation/sessions-and-fencing
      - file: explanation/speed
  - caption: Reference
    entries:
      - file: reference/index
        subtrees:
          - entries:
              - file: reference/service
              - file: reference/conventions
              - file: reference/locks
              - file: reference/discovery
              - file: reference/config
              - file: reference/pubsub
              - file: reference/jobs
              - file: reference/primitives
              - file: reference/sessions
              - file: reference/client
              - file: reference/sync
              - file: reference/integrations
              - file: reference/testing
              - file: reference/errors
              - file: reference/messages
              - file: reference/permissions
              - file: reference/server
              - file: reference/flags
              - file: reference/kvctl
              - file: reference/limits
              - file: reference/alerts
              - file: reference/server-benchmarks
      - file: versions
  - caption: Development
    entries:
      - file: architecture
      - file: contributing
      - file: simulation
