# The file is both the static and the dynamic configuration. Each ignores the other's keys.
global:
  checkNewVersion: false
entryPoints:
  plain:
    address: ":@HTTP_PORT@"
  secure:
    address: ":@HTTPS_PORT@"
providers:
  file:
    filename: @DIR@/traefik.yml

http:
  routers:
    plain:
      entryPoints: [plain]
      rule: Host(`@HOST@`)
      service: app
    secure:
      entryPoints: [secure]
      rule: Host(`@HOST@`)
      service: app
      tls: {}
  services:
    app:
      loadBalancer:
        servers:
          - url: http://@BACKEND@
tls:
  certificates:
    - certFile: @CERTIFICATE@
      keyFile: @KEY@
