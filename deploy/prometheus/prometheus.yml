# This configuration scrapes the three machines described in docs/operations/install.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: rocketmq
    static_configs:
      - targets: ["10.0.0.1:5557", "10.0.0.2:5557", "10.0.0.3:5557"] # brokers
        labels: {namespace: production} # Give each installation its own value.
      - targets: ["10.0.0.1:5558", "10.0.0.2:5558", "10.0.0.3:5558"] # name servers
        labels: {namespace: production}
