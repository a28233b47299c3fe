# Prometheus configuration for a cluster with TLS and authentication, as created by `metcd cert new`. Paths are relative to this file.
# ca.pem is the CA certificate of the cluster. Create metcd.token with:
#   metcd user add prometheus --role monitor && metcd token new prometheus > metcd.token
scrape_configs:
  - job_name: metcd
    scheme: https
    tls_config: { ca_file: ca.pem }
    authorization: { credentials_file: metcd.token }
    static_configs:
      - targets: ["10.0.0.1:3379", "10.0.0.2:3379", "10.0.0.3:3379"]
rule_files: [alerts.yml]
