version: "3.8"

services:
  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    # The image's default user cannot open the socket.
    user: root
    ports:
      - "9090:9090"
    networks: [metrics]
    configs:
      - source: prometheus
        target: /etc/prometheus/prometheus.yml
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
    deploy:
      placement:
        constraints: [node.role == manager]

  node-exporter:
    image: ${NODE_EXPORTER_IMAGE:-prom/node-exporter:v1.9.1}
    networks: [metrics]
    deploy:
      mode: global
      labels:
        prometheus-job: node

networks:
  metrics:

configs:
  prometheus:
    file: prometheus.yml
