# `dledger machine files` generated this file (see docs/guide/operations/monitoring.md).
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: rocketmq
    static_configs:
      - labels: {namespace: production} # Give each installation its own value.
        targets:
          - "10.0.0.1:5557" # broker on n0
          - "10.0.0.2:5557" # broker on n1
          - "10.0.0.3:5557" # broker on n2
          - "10.0.0.1:5558" # name server
          - "10.0.0.2:5558" # name server
          - "10.0.0.3:5558" # name server
