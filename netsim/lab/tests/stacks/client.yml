# Adds a client that writes to the application in the stack. It runs on the node that is not lost.
version: "3.8"

services:
  client:
    image: ${CLIENTS_IMAGE}
    init: true
    command: python3 /client.py ${APPLICATION} write
    configs:
      - {source: client, target: /client.py}
    deploy:
      placement: {constraints: [node.hostname == node1]}

configs:
  client: {file: client.py}
