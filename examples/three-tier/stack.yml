version: "3.8"

services:
  proxy:
    image: ${NGINX_IMAGE:-nginx:1.28-alpine}
    ports:
      - "8080:80"
    networks: [front]
    configs:
      - source: nginx
        target: /etc/nginx/conf.d/default.conf
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1/health"]
      interval: 5s
    deploy:
      replicas: 2

  web:
    image: ${PYTHON_IMAGE:-python:3.13-slim}
    command:
      - sh
      - -c
      - |
        pip install --quiet gunicorn==23.0.0 psycopg2-binary==2.9.10 redis==5.2.1 &&
        exec gunicorn --bind :8000 --workers 2 --chdir /app app:application
    environment:
      VERSION: ${VERSION:-1}
      NODE: "{{.Node.Hostname}}"
    networks: [front, back]
    configs:
      - source: app
        target: /app/app.py
    secrets: [db_password]
    healthcheck:
      test: [CMD, python, -Sc, "import socket; socket.create_connection(('127.0.0.1', 8000))"]
      interval: 5s
      start_period: 2m
    deploy:
      replicas: 3
      update_config:
        order: start-first
        failure_action: rollback

  db:
    image: ${POSTGRES_IMAGE:-postgres:17-alpine}
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    networks: [back]
    secrets: [db_password]
    volumes:
      - db:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 5s
      start_period: 2m
    deploy:
      placement:
        constraints: [node.labels.data == true]

  cache:
    image: ${REDIS_IMAGE:-redis:7-alpine}
    networks: [back]
    volumes:
      - cache:/data
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 5s
    deploy:
      placement:
        constraints: [node.labels.data == true]

networks:
  front:
  back:
    internal: true

volumes:
  db:
  cache:

configs:
  nginx:
    file: nginx.conf
  app:
    file: app.py

secrets:
  db_password:
    external: true
