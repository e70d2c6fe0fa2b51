# A Prometheus configuration for one Leveret cluster. See docs/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # One job per cluster. The alert rules expect a name that ends in "leveret".
  - job_name: leveret
    static_configs: &nodes
      - targets: ["a.example.com:15692", "b.example.com:15692", "c.example.com:15692"]

  # Series per queue, for the backlog alerts. The name must end in "leveret-queues".
  - job_name: leveret-queues
    metrics_path: /metrics/detailed
    basic_auth: {username: prometheus, password_file: /etc/prometheus/leveret-password}
    params:
      family: [queue_coarse_metrics, queue_consumer_count]
    static_configs: *nodes
