"""A web service that stores each visit in PostgreSQL and counts it in Redis."""

import os
from pathlib import Path

import psycopg2
import redis

cache = redis.Redis(host="cache")
connection = None


def database():
    """Returns this worker's connection, and reconnects if it was lost."""
    global connection
    if connection is None or connection.closed:
        password = Path("/run/secrets/db_password").read_text().strip()
        connection = psycopg2.connect(host="db", user="postgres", password=password)
        with connection, connection.cursor() as cursor:
            # The lock keeps two workers from creating the table at the same time.
            cursor.execute("SELECT pg_advisory_xact_lock(1)")
            cursor.execute("CREATE TABLE IF NOT EXISTS visits (id serial, node text)")
    return connection


def application(environ, start_response):
    version, node = os.environ["VERSION"], os.environ["NODE"]
    with database() as transaction, transaction.cursor() as cursor:
        cursor.execute("INSERT INTO visits (node) VALUES (%s) RETURNING id", [node])
        (visit,) = cursor.fetchone()
    hit = cache.incr("hits")
    body = f"Hello from version {version} on {node}: visit {visit}, hit {hit}\n".encode()
    start_response("200 OK", [("Content-Type", "text/plain"), ("Content-Length", str(len(body)))])
    return [body]
