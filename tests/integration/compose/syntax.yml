# YAML syntax that the generator does not produce.
%YAML 1.1
---
version: "3.9"
x-base: &base
  image: nginx
  user: base
  environment: &environment
    A: base
    B: base
x-more: &more
  <<: *base
  user: more
  hostname: more
x-key: &key FROM_ALIAS
services:
  merged:
    <<: [*more, *base]
    environment:
      <<: *environment
      B: own
      *key : 1
      ? explicit
      : key
      url: http://example.com:80/a?b=c#d # comment
      plain: first
        second

        third
      quoted: "first
      second \
        third\_\e\0"
      single: 'a

        b'
      tab:	"after a tab"	# comment
      literal: |
        one
          two

      kept: |+
        one

      stripped: >-
        one
        two

          three
      indented: |2
           one
  folded:
    image: &image "nginx:1"
    command: >
      serve --a=1
      # remark
      --b=2
    entrypoint: |
      sh -c
      # remark
      "a \
      b"
    healthcheck:
      test: ["CMD", "a",
      "b",
    ]
    ports:
    - 8080:80
    -   target: 81
        published: 8081
    labels: {"a":"b", c: , d, e: -1}
    dns: [1.1.1.1,8.8.8.8,]
  redefined:
    image: &image "nginx:2"
    hostname: *image
    user: "it\'s"#comment
    command: [cat,
	-]
    labels:
      *key: 1
    volumes: [/a:/b:ro]
...
---
services: [
