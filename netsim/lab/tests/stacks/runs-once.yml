# A migration as a replicated service that is not restarted after a success.
version: "3.8"
services:
  migration:
    image: ${BUSYBOX}
    command: sleep ${RELEASE:-1}
    deploy:
      restart_policy: {condition: on-failure}
  site:
    image: ${GREETER}
    environment:
      RELEASE: ${RELEASE:-1}
