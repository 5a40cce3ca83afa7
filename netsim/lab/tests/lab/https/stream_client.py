"""Keeps one stream to `backend.py` open through a route, and fails if the stream breaks.

Usage: stream_client.py websocket|grpc|upload ADDRESS HOST CA_FILE SECONDS [USER:PASSWORD]

It sends a message every second, and prints `open` after each one. It never reconnects.
"""

import asyncio
import base64
import http.client
import socket
import ssl
import sys
import time

import grpc
import websockets

KIND, ADDRESS, HOST, CA_FILE, SECONDS, *LOGINS = sys.argv[1:]
HEADERS = [("authorization", f"Basic {base64.b64encode(it.encode()).decode()}") for it in LOGINS]
MESSAGES = [f"{number:1024}".encode() for number in range(int(SECONDS))]
TIMEOUT_SECONDS = 20


def paced_messages():
    for message in MESSAGES:
        yield message
        time.sleep(1)


def report_progress():
    print("open", flush=True)


def connect():
    return socket.create_connection((ADDRESS, 443), TIMEOUT_SECONDS)


async def run_websocket():
    context = ssl.create_default_context(cafile=CA_FILE)
    options = {"sock": connect(), "ssl": context, "server_hostname": HOST}

    url = f"wss://{HOST}/ws"
    async with websockets.connect(url, extra_headers=HEADERS, **options) as connection:
        for message in MESSAGES:
            await connection.send(message)
            assert await asyncio.wait_for(connection.recv(), TIMEOUT_SECONDS) == message
            report_progress()
            await asyncio.sleep(1)


def run_grpc():
    with open(CA_FILE, "rb") as file:
        credentials = grpc.ssl_channel_credentials(file.read())

    # A retry would hide a broken stream.
    options = [("grpc.ssl_target_name_override", HOST), ("grpc.enable_retries", 0)]
    channel = grpc.secure_channel(f"{ADDRESS}:443", credentials, options)
    call = channel.stream_stream("/test.Echo/Stream")

    received = []
    seconds = len(MESSAGES) + TIMEOUT_SECONDS
    for message in call(paced_messages(), timeout=seconds, metadata=HEADERS):
        received.append(message)
        report_progress()
    assert received == MESSAGES, f"received {len(received)} messages"


def run_upload():
    body = b"".join(MESSAGES)
    context = ssl.create_default_context(cafile=CA_FILE)
    connection = http.client.HTTPSConnection(HOST)
    connection.sock = context.wrap_socket(connect(), server_hostname=HOST)

    connection.putrequest("POST", "/")
    connection.putheader("Content-Length", len(body))
    connection.endheaders()
    for message in paced_messages():
        connection.send(message)
        report_progress()

    response = connection.getresponse()
    assert response.status == 200, response.status
    assert response.read() == body, "the body has changed"


if KIND == "websocket":
    asyncio.run(run_websocket())
else:
    {"grpc": run_grpc, "upload": run_upload}[KIND]()
