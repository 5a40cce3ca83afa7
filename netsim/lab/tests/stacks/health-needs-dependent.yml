# `front` is healthy only once it reaches `back`, which names it in depends_on.
version: "3.8"
services:
  front:
    image: ${BUSYBOX}
    init: true
    command: sleep 1d
    healthcheck:
      test: wget -q -O /dev/null http://back:5000/
      interval: 2s
      retries: 10
  back:
    image: ${GREETER}
    depends_on: [front]
    deploy: {endpoint_mode: "${ENDPOINT_MODE:-vip}"}
