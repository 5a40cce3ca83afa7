"""Logs in through the form of oauth2-proxy in Chromium, and prints the page that follows.

Usage: browser_login.py ADDRESS HOST PATH USER PASSWORD
"""

import json
import socket
import subprocess
import sys
import urllib.request

ADDRESS, HOST, PATH, USER, PASSWORD = sys.argv[1:]
ARGUMENTS = ["--headless", "--no-sandbox", "--ignore-certificate-errors"]


def start_driver():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]

    driver = subprocess.Popen(["chromedriver", f"--port={port}"], stdout=subprocess.PIPE, text=True)
    while "successfully" not in driver.stdout.readline():
        assert driver.poll() is None, "chromedriver has exited"
    return driver, f"http://127.0.0.1:{port}/session"


def send(url, body=None, method="POST"):
    request = urllib.request.Request(url, json.dumps(body or {}).encode(), method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)["value"]


def log_in(session):
    def find(selector):
        element = send(f"{session}/element", {"using": "css selector", "value": selector})
        return f"{session}/element/{next(iter(element.values()))}"

    send(f"{session}/timeouts", {"implicit": 30_000})
    send(f"{session}/url", {"url": f"https://{HOST}{PATH}"})
    send(f"{find('#username')}/value", {"text": USER})
    send(f"{find('#password')}/value", {"text": PASSWORD + "\n"})

    # Only the application's response is plain text.
    return send(f"{find('body > pre')}/text", method="GET")


driver, url = start_driver()
try:
    options = {"args": [*ARGUMENTS, f"--host-resolver-rules=MAP {HOST} {ADDRESS}, MAP * ~NOTFOUND"]}
    created = send(url, {"capabilities": {"alwaysMatch": {"goog:chromeOptions": options}}})
    try:
        print(log_in(f"{url}/{created['sessionId']}"))
    finally:
        send(f"{url}/{created['sessionId']}", method="DELETE")
finally:
    driver.terminate()
