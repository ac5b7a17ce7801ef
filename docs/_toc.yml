# The order of the pages. It stands here and not in the pages, which a git host shows as well.
root: index
subtrees:
  # These ten pages are read in order, so none of them has pages below it.
  - caption: Start here
    entries:
      - file: getting-started
      - file: tutorials/discover-services
      - file: tutorials/locks
        title: Distributed locks
      - file: tutorials/leader-election
      - file: tutorials/publish-subscribe
        title: Pub/sub
      - file: tutorials/hot-configuration
        title: Hot reload
      - file: tutorials/build-a-service
        title: Build a service
      - file: how-to/deploy-a-cluster
        title: Deploy a cluster
      - file: how-to/production-checklist
      - file: explanation/failures
  # The sidebar collapses the pages below each of these four.
  - caption: Look it up
    entries:
      - file: how-to/index
        options:
          hidden: false
          titlesonly: true
        entries:
          - file: which-api
            title: Which API?
          - file: tutorials/use-a-database
            title: "Tutorial: use a database"
          - file: how-to/structure-a-project
            title: Project layout
          - file: how-to/use-with-web-frameworks
            title: Web frameworks
            entries:
              - file: how-to/fastapi-with-a-database
              - file: how-to/use-with-django
                title: Django
              - file: how-to/use-with-tornado
              - file: how-to/use-with-gunicorn
              - file: how-to/push-to-browsers
                title: Push events to browsers
              - file: how-to/channels-and-socketio
                title: Channels and Socket.IO
          - file: how-to/handle-batches
          - file: how-to/call-customers-in-order
            title: Webhooks in order
          - file: how-to/publish-settings-from-git
            title: Settings from git
          - file: how-to/per-tenant-settings
          - file: how-to/background-tasks
            title: Tasks and cron jobs
            entries:
              - file: how-to/migrate-from-celery
          - file: how-to/test-your-code
            title: Test your code
          - file: how-to/short-answers
            title: Short answers
          - file: examples/index
          - file: etcd-client
          - file: kvctl
            title: kvctl and other languages
            entries:
              - file: how-to/use-with-other-languages
      - file: operations
        options:
          hidden: false
          titlesonly: true
        entries:
          - file: troubleshooting
            title: Troubleshooting
          - file: console
          - file: how-to/deploy-your-application
            title: Deploy your application
            entries:
              - file: how-to/change-a-running-system
              - file: how-to/release-a-canary
                title: Release a canary
          - file: how-to/trace-and-monitor-services
            title: Monitoring
          - file: how-to/run-without-a-server
            title: Run on one machine
          - file: sizing
          - file: how-to/secure-a-cluster
            title: TLS and authentication
          - file: how-to/back-up-and-restore
            title: Back up and restore
          - file: how-to/cluster-membership
          - file: how-to/upgrade-a-cluster
          - file: how-to/migrate-to-or-from-etcd
      - file: reference/index
        entries:
          - file: reference/service
          - file: reference/discovery
          - file: reference/integrations
          - file: reference/locks
          - file: reference/pubsub
          - file: reference/config
            entries:
              - file: reference/config-documents
                title: YAML, edits and bases
          - file: reference/jobs
          - file: reference/outbox
          - file: reference/primitives
          - file: reference/client
          - file: reference/testing
          - file: reference/timeouts
          - file: reference/errors
            entries:
              - file: reference/messages
          - file: reference/limits
          - file: reference/permissions
          - file: reference/server
          - file: explanation/guarantees
            title: Guarantees
            entries:
              - file: explanation/sessions-and-fencing
              - file: trust
          - file: which-tool
            title: Comparison
            entries:
              - file: explanation/speed
                title: Benchmarks
          - file: versions
            title: Versions and platforms
          - file: glossary
      - file: development
        options:
          hidden: false
          titlesonly: true
        entries:
          - file: architecture
          - file: contributing
          - file: changelog
