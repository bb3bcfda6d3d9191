# Prometheus alerting rules for meshd. To use them, add this to prometheus.yml:
#   rule_files: [prometheus-alerts.yml]
#   scrape_configs: [{job_name: meshd, static_configs: [{targets: ["192.0.2.1:9947", "192.0.2.2:9947"]}]}]
groups:
  - name: meshd
    rules:
      - alert: MeshdDown
        expr: up{job="meshd"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            meshd on {{ $labels.instance }} is not responding. Its containers keep their traffic,
            but the host does not learn of changes in the cluster
          action: "On that host, run: systemctl status meshd; journalctl -u meshd -n 20"
      - alert: MeshdHostFailed
        expr: count by (host) (meshd_member_failed_since_seconds > 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} hosts cannot reach host {{ $labels.host }}"
          action: >-
            Test the connection with `meshctl ping {{ $labels.host }}`. If the host is permanently off,
            run `meshctl forget {{ $labels.host }} --fenced`
      - alert: MeshdPathBroken
        expr: max by (from, to, transport) (meshd_path_broken) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No container traffic passes from {{ $labels.from }} to {{ $labels.to }} ({{ $labels.transport }})"
          action: "On {{ $labels.from }}, run: meshctl ping {{ $labels.to }}"
      - alert: MeshdKernelDiffers
        expr: meshd_kernel_missing + meshd_kernel_stale > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} kernel objects on {{ $labels.instance }} are missing or stale"
          action: "On that host, run: meshctl diff"
      - alert: MeshdHostsDisagree
        expr: meshd_disagreement_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: >-
            The cluster state on {{ $labels.instance }} has differed from another host's
            for {{ $value | humanizeDuration }}
          action: "Check that TCP port 7947 is open between the hosts. On that host, run: meshctl doctor"
      - alert: MeshdHealth
        # Subtracts the findings that have their own alerts: one per crashed container, but only one for
        # all containers of a host whose Docker is down.
        expr: >-
          (meshd_health_findings - count without (host, container, state, reason)
          (meshd_container_crashed{reason!="Docker is not running"}
          or max without (container) (meshd_container_crashed{reason="Docker is not running"}))
          or meshd_health_findings) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "meshd on {{ $labels.instance }} reports {{ $value }} health problems"
          action: "On that host, run: meshctl doctor"
      - alert: MeshdLate
        expr: meshd_loop_lag_worst_seconds > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            meshd on {{ $labels.instance }} is running up to {{ $value | humanizeDuration }} late
            because it does not get enough CPU time
          action: "On that host, run: top"
      - alert: MeshdServiceDown
        # meshd_service_down is 0 for a service that was stopped on purpose. Earlier versions lack it.
        expr: >-
          count by (network, service)
          (meshd_service_backends{state="ready"} == 0 unless ignoring (state) meshd_service_down == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} hosts see no ready backend of service {{ $labels.network }}/{{ $labels.service }}"
          action: "Run: meshctl service inspect {{ $labels.network }}/{{ $labels.service }}"
      - alert: MeshdDockerDown
        expr: max by (host) (meshd_container_crashed{reason="Docker is not running"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Docker is not running on {{ $labels.host }}, and its containers are down"
          action: "On {{ $labels.host }}, run: systemctl status docker; journalctl -u docker"
      - alert: MeshdContainerCrashed
        expr: >-
          max by (host, container, reason)
          (meshd_container_crashed{state="exited", reason!="Docker is not running"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.container }} on {{ $labels.host }} has crashed ({{ $labels.reason }})"
          action: "On {{ $labels.host }}, run: docker logs {{ $labels.container }}; meshctl status"
      - alert: MeshdContainerCrashLoop
        expr: max by (host, container) (meshd_container_crashed{state="restarting"})
        for: 3m  # many applications crash until their database has started
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.container }} on {{ $labels.host }} keeps crashing"
          action: "On {{ $labels.host }}, run: docker logs {{ $labels.container }}; meshctl status"
      - alert: MeshdContainerUnhealthy
        expr: max by (host, container) (meshd_container_unhealthy{state!="paused"})
        for: 5m  # an application may fail its checks while it starts
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.container }} on {{ $labels.host }} fails its health check"
          action: "On {{ $labels.host }}, run: docker logs {{ $labels.container }}; meshctl status"
      - alert: MeshdContainerPaused
        expr: max by (host, container) (meshd_container_unhealthy{state="paused"})
        for: 10m  # `docker commit` and some backups pause a container
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.container }} on {{ $labels.host }} is paused"
          action: "On {{ $labels.host }}, run: docker unpause {{ $labels.container }}"
