# A RabbitMQ cluster as one global service. The members find each other by their host names.
version: "3.8"

services:
  rabbitmq:
    image: ${RABBITMQ_IMAGE}
    hostname: "rabbit-{{.Node.Hostname}}"
    environment:
      RABBITMQ_ERLANG_COOKIE: not-a-secret
    configs:
      - {source: settings, target: /etc/rabbitmq/rabbitmq.conf}
    volumes: ["data:/var/lib/rabbitmq"]
    ports: ["5672:5672"]
    stop_grace_period: 1m
    deploy:
      mode: global
      update_config: {parallelism: 1, delay: 10s}

configs:
  settings: {file: rabbitmq.conf}

volumes: {data: {}}
