# Prometheus scrapes every endpoint that has the label metrics.port, on all hosts. docs/guides/feeds.md has the steps.
scrape_configs:
  - job_name: containers
    scrape_interval: 15s
    http_sd_configs:
      - url: http://169.254.53.53:7954/prometheus
        refresh_interval: 10s
    relabel_configs:
      - source_labels: [__meta_meshd_label_metrics_port]
        regex: .+
        action: keep
      - regex: __meta_meshd_(endpoint|host|network)
        action: labelmap
      - source_labels: [__meta_meshd_label_com_docker_compose_project]
        target_label: project
      - source_labels: [__meta_meshd_label_com_docker_compose_service]
        target_label: service
