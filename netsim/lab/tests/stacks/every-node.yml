# A global service that is updated slowly. The release `broken` runs only on $GOOD_NODE.
version: "3.8"
services:
  agent:
    image: ${BUSYBOX}
    init: true
    environment:
      RELEASE: ${RELEASE:-1}
      NODE: "{{.Node.Hostname}}"
    command: [sh, -c, '[ $$RELEASE != broken -o $$NODE = "${GOOD_NODE:-}" ] && exec sleep 1d']
    deploy:
      mode: global
      update_config: {delay: 7s}
