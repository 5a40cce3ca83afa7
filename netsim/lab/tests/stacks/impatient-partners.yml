# As partners.yml, but a member exits unless it reaches its partner within 25 s.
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
      deadline=$$(($$(date +%s) + 25))
      until reach; do [ $$(date +%s) -lt $$deadline ] || exit 1; sleep 1; done
      echo "found $$PARTNER"
      exec httpd -f -p 80 -h /tmp
services:
  one: {<<: *member, environment: {PARTNER: two}, ports: [{<<: *port, published: 7205}]}
  two: {<<: *member, environment: {PARTNER: one}, ports: [{<<: *port, published: 7206}]}
