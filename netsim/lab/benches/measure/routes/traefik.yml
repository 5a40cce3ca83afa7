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
    rules:
      entryPoints: [plain]
      rule: Host(`@RULES_HOST@`)
      middlewares: [rules]
      service: app
    secure-rules:
      entryPoints: [secure]
      rule: Host(`@RULES_HOST@`)
      middlewares: [rules]
      service: app
      tls: {}
    auth:
      entryPoints: [plain]
      rule: Host(`@AUTH_HOST@`)
      middlewares: [auth]
      service: app
  middlewares:
    rules: {chain: {middlewares: [header, compress, allow, rate, password]}}
    header: {headers: {customResponseHeaders: {X-Site: shop}}}
    compress: {compress: {}}
    allow: {ipAllowList: {sourceRange: [10.0.0.0/8]}}
    rate: {rateLimit: {average: 1000000, burst: 1000000}}
    password: {basicAuth: {users: ["@USERS@"]}}
    auth: {forwardAuth: {address: "http://@BACKEND@/"}}
  services:
    app:
      loadBalancer:
        servers:
          - url: http://@BACKEND@
tls:
  certificates:
    - certFile: @CERTIFICATE@
      keyFile: @KEY@
