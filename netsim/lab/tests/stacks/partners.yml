# A member listens for its partner on port 7000 at once, and opens port 80 when it has reached the
# partner. The pairs differ in published ports and host names.
version: "3.8"
x-port: &port {target: 80, mode: "${PORT_MODE:-ingress}"}
x-member: &member
  image: ${BUSYBOX}
  init: true
  deploy: {endpoint_mode: "${ENDPOINT_MODE:-vip}"}
  command:
    - sh
    - -c
    - |
      echo up >/tmp/index.html
      httpd -p 7000 -h /tmp
      reach() { timeout 2 wget -q -O /dev/null http://$$PARTNER:7000/ 2>/dev/null; }
      until reach; do sleep 1; done
      echo "found $$PARTNER"
      exec httpd -f -p 80 -h /tmp
services:
  port1: {<<: *member, environment: {PARTNER: port2}, ports: [{<<: *port, published: 7201}]}
  port2: {<<: *member, environment: {PARTNER: port1}, ports: [{<<: *port, published: 7202}]}
  named1:
    <<: *member
    environment: {PARTNER: named2}
    ports: [{<<: *port, published: 7203}]
    hostname: named1
  named2:
    <<: *member
    environment: {PARTNER: named1}
    ports: [{<<: *port, published: 7204}]
    hostname: named2
  plain1: {<<: *member, environment: {PARTNER: plain2}}
  plain2: {<<: *member, environment: {PARTNER: plain1}}
