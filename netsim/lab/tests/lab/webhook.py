"""A receiver of alerts: webhook.py HOST PORT FILE.

It responds with 500 to a message that has an alert in a state that it has not seen. For an
accepted message, it appends one line for each alert to FILE.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

host, port, path = sys.argv[1:]
seen = set()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        alerts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["Alerts"]
        lines = ["{State} {Name} {Subject} #{ID}\n".format(**alert) for alert in alerts]

        is_accepted = seen.issuperset(lines)
        seen.update(lines)
        if is_accepted:
            with open(path, "a") as file:
                file.writelines(lines or ["heartbeat\n"])

        self.send_response(200 if is_accepted else 500)
        self.end_headers()


HTTPServer((host, int(port)), Handler).serve_forever()
