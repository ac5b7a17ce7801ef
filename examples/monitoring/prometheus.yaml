# Prometheus for a cluster of three: prometheus --config.file=prometheus.yaml
global:
  scrape_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  - job_name: kvserver   # the alerts take every job whose name begins so as one cluster
    scheme: https        # without TLS, delete this line and tls_config
    tls_config:          # the folder of: kvserver cert client certs prometheus --no-user
      ca_file: prometheus/members-ca.crt
      cert_file: prometheus/client.crt
      key_file: prometheus/client.key
    static_configs:
      - targets: ["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]   # spares too: they may become voters

  - job_name: recipes    # kvctl metrics --listen 127.0.0.1:9379; delete this job if you do not run that
    static_configs:
      - targets: ["127.0.0.1:9379"]

  - job_name: shop       # a service of yours, with serve(probes=9464) or kvctl serve --probes=9464
    static_configs:
      - targets: ["10.0.1.1:9464", "10.0.1.2:9464"]
