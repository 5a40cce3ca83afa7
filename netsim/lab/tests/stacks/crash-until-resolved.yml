# `gateway` exits while the name `site` is unknown. No service depends on `gateway`.
version: "3.8"
services:
  gateway:
    image: ${BUSYBOX}
    init: true
    command: [sh, -c, "nslookup -type=a site | grep -q ^Name && exec httpd -f -p 80"]
    ports: [{published: 7210, target: 80, mode: "${PORT_MODE:-ingress}"}]
  site:
    image: ${GREETER}
    depends_on: [store]
    deploy: {endpoint_mode: "${ENDPOINT_MODE:-vip}"}
  store:
    image: ${GREETER}
