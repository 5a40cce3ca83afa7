"""The backend of the HTTPS tests: HTTP on port 8001, WebSocket on 8002 and gRPC on 8003."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
import websockets

LARGE_BYTES = 1_000_000


class Handler(BaseHTTPRequestHandler):
    """Describes a GET request as JSON, and echoes a POST request. `/large` has a megabyte."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path == "/large":
            self.respond(b"x" * LARGE_BYTES)
            return

        headers = {name.lower(): ", ".join(self.headers.get_all(name)) for name in self.headers}
        self.respond(json.dumps({"path": self.path, "headers": headers}).encode())

    def do_POST(self):
        self.respond(self.rfile.read(int(self.headers["Content-Length"])))

    def respond(self, body):
        self.send_response(200)
        # testssl reports an application that sends no security header.
        self.send_header("X-Frame-Options", "DENY")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def version_string(self):
        return "backend"


class Server(ThreadingHTTPServer):
    # The default backlog of five would drop connections while slow clients arrive.
    request_queue_size = 1024


async def serve_websockets():
    async def echo(connection):
        async for message in connection:
            await connection.send(message)

    async with websockets.serve(echo, "0.0.0.0", 8002):
        await asyncio.Future()


def start_grpc():
    echo = grpc.stream_stream_rpc_method_handler(lambda messages, _context: messages)
    service = grpc.method_handlers_generic_handler("test.Echo", {"Stream": echo})

    server = grpc.server(ThreadPoolExecutor(16), handlers=[service])
    server.add_insecure_port("0.0.0.0:8003")
    server.start()
    return server


if __name__ == "__main__":
    threading.Thread(target=Server(("0.0.0.0", 8001), Handler).serve_forever, daemon=True).start()

    # The server stops when its last reference is dropped.
    grpc_server = start_grpc()
    asyncio.run(serve_websockets())
