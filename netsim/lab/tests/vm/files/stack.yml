# The stack that runs at the start of every test. It also runs on Swarm.
version: "3.8"

services:
  # Forwards each request to the virtual IP of `web`, which it finds by name.
  front:
    image: nginx:1
    ports: ["8080:80"]
    configs:
      - source: nginx
        target: /etc/nginx/conf.d/default.conf
    deploy:
      replicas: 2

  web:
    image: greeter:1
    ports: ["8081:5000"]
    deploy:
      replicas: 3

  # Flushes each write before it replies.
  db:
    image: redis:1
    entrypoint:
      - sh
      - -c
      - |
        exec redis-server --dir /data --appendonly yes --appendfsync always \
            --requirepass "$$(cat /run/secrets/password)"
    ports: ["6379:6379"]
    secrets: [password]
    volumes: ["data:/data"]

volumes:
  data:

configs:
  nginx:
    file: nginx.conf

secrets:
  password:
    file: password
