name: visits

x-app: &app
  build: .
  environment:
    SITE_HOST: ${SITE_HOST:-app.example.com}
  secrets: [db_password, secret_key]

services:
  web:
    <<: *app
    depends_on:
      db: {condition: service_healthy}
    # Runs once with each new image, while the old tasks still serve.
    pre_start:
      - command: python manage.py migrate --no-input
    deploy:
      replicas: 3
      labels:
        peer.route.web: host=${SITE_HOST:-app.example.com},target=8000

  # `peer deploy` changes the other services only after the migration has succeeded.
  worker:
    <<: *app
    command: python manage.py classify_visits

  cleanup:
    <<: *app
    command: python manage.py delete_old_visits
    deploy:
      mode: replicated-job
      labels:
        peer.schedule: "0 3 * * *"

  db:
    image: ${POSTGRES_IMAGE:-postgres:17-alpine}
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes:
      - db:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 5s
      start_period: 2m
    # A backup stores this dump instead of stopping the database, and a restore loads it. Enable the
    # first two labels once the cluster has the repository.
    deploy:
      labels:
        # peer.backup.repo: offsite
        # peer.backup.schedule: "0 3 * * *"
        peer.backup.dump-command: pg_dump -U postgres
        peer.backup.dump-volume: /var/lib/postgresql/data
        peer.backup.restore-command: psql -U postgres

volumes:
  db:

secrets:
  db_password:
    name: visits_db_password
    external: true
  secret_key:
    name: visits_secret_key
    external: true
