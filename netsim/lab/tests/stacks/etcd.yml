# An etcd cluster with one service for each member.
version: "3.8"

x-member: &member
  image: ${ETCD_IMAGE}
  command: etcd

x-environment: &environment
  ETCD_DATA_DIR: /etcd-data
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  ETCD_INITIAL_CLUSTER_STATE: new

services:
  etcd1:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: etcd1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd1:2380
    volumes: ["data1:/etcd-data"]
    ports: ["23791:2379"]
    deploy:
      placement: {constraints: [node.hostname == node1]}
  etcd2:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: etcd2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
    volumes: ["data2:/etcd-data"]
    ports: ["23792:2379"]
    deploy:
      placement: {constraints: [node.hostname == node2]}
  etcd3:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: etcd3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd3:2380
    volumes: ["data3:/etcd-data"]
    ports: ["23793:2379"]
    deploy:
      placement: {constraints: [node.hostname == node3]}

volumes: {data1: {}, data2: {}, data3: {}}
