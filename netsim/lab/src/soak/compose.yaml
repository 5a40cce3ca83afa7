# Extends examples/django with Redis and a three-member etcd. Every store acknowledges a write only
# after it is on disk.

x-etcd: &etcd
  image: ${ETCD_IMAGE}
  environment:
    ETCD_DATA_DIR: /data
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  deploy: {labels: {peer.backup.schedule: "off"}}

services:
  web:
    environment:
      PGOPTIONS: -c synchronous_commit=on

  db:
    # The public image has this stop signal too.
    stop_signal: SIGINT
    deploy:
      labels:
        peer.backup.repo: offsite
        peer.backup.schedule: "off"
        peer.backup.dump-command: pg_dump -U postgres

  redis:
    image: ${REDIS_IMAGE}
    entrypoint: redis-server --dir /data --protected-mode no --appendonly yes --appendfsync always
    volumes: ["redis:/data"]
    ports: ["0.0.0.0:6379:6379"]
    deploy: {labels: {peer.backup.schedule: "off"}}

  etcd1:
    <<: *etcd
    command: >-
      etcd --name etcd1 --advertise-client-urls http://etcd1:2379
      --initial-advertise-peer-urls http://etcd1:2380
    volumes: ["etcd1:/data"]
    ports: ["0.0.0.0:23791:2379"]

  etcd2:
    <<: *etcd
    command: >-
      etcd --name etcd2 --advertise-client-urls http://etcd2:2379
      --initial-advertise-peer-urls http://etcd2:2380
    volumes: ["etcd2:/data"]
    ports: ["0.0.0.0:23792:2379"]

  etcd3:
    <<: *etcd
    command: >-
      etcd --name etcd3 --advertise-client-urls http://etcd3:2379
      --initial-advertise-peer-urls http://etcd3:2380
    volumes: ["etcd3:/data"]
    ports: ["0.0.0.0:23793:2379"]

volumes: {redis: {}, etcd1: {}, etcd2: {}, etcd3: {}}
