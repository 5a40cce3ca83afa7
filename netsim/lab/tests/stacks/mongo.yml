# A MongoDB replica set with one service for each member. The client initiates the set.
version: "3.8"

x-member: &member
  image: ${MONGO_IMAGE}
  command: mongod --replSet rs0 --bind_ip_all --wiredTigerCacheSizeGB 0.25
  stop_grace_period: 1m

services:
  mongo1:
    <<: *member
    hostname: mongo1
    volumes: ["data1:/data/db"]
    deploy:
      placement: {constraints: [node.hostname == node1]}
  mongo2:
    <<: *member
    hostname: mongo2
    volumes: ["data2:/data/db"]
    deploy:
      placement: {constraints: [node.hostname == node2]}
  mongo3:
    <<: *member
    hostname: mongo3
    volumes: ["data3:/data/db"]
    deploy:
      placement: {constraints: [node.hostname == node3]}

volumes: {data1: {}, data2: {}, data3: {}}
