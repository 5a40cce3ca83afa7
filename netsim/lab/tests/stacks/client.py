"""A client of a clustered application. Usage: client.py APPLICATION COMMAND

write   sets the application up, then stores 0, 1, 2 and so on, and records what was acknowledged
formed  succeeds if all three members are in one cluster
check   succeeds if every acknowledged number is stored
"""

import itertools
import random
import sys
import time
from pathlib import Path

ACKNOWLEDGED = Path("/tmp/acknowledged")
TIMEOUT_SECONDS = 5


class Mongo:
    HOSTS = ["mongo1", "mongo2", "mongo3"]

    def __init__(self):
        import pymongo

        timeout = TIMEOUT_SECONDS * 1000
        options = {"serverSelectionTimeoutMS": timeout, "socketTimeoutMS": timeout}
        self.first = pymongo.MongoClient(self.HOSTS[0], directConnection=True, **options)
        self.client = pymongo.MongoClient(self.HOSTS, replicaSet="rs0", w="majority", **options)

    def set_up(self):
        if "setName" not in self.first.admin.command("isMaster"):
            members = [{"_id": index, "host": host} for index, host in enumerate(self.HOSTS)]
            # The test then loses the primary.
            members[2]["priority"] = 2
            self.first.admin.command("replSetInitiate", {"_id": "rs0", "members": members})
        self.formed()

    def formed(self):
        members = self.client.admin.command("replSetGetStatus")["members"]
        states = [member["stateStr"] for member in members]
        assert states == ["SECONDARY", "SECONDARY", "PRIMARY"], states

    def write(self, number):
        self.client.test.numbers.insert_one({"_id": number})

    def read(self, expected):
        return {document["_id"] for document in self.client.test.numbers.find()}


class RabbitMq:
    HOSTS = ["rabbit-node1", "rabbit-node2", "rabbit-node3"]

    def connect(self, host):
        import pika

        return pika.BlockingConnection(pika.ConnectionParameters(host, socket_timeout=2, heartbeat=5))

    def set_up(self):
        # A queue gets a replica only on the members that have already joined.
        with self.connect(self.HOSTS[0]) as connection:
            connection.channel().exchange_declare("marker", durable=True)
        self.formed()

        with self.connect(self.HOSTS[2]) as connection:
            arguments = {"x-queue-type": "quorum"}
            connection.channel().queue_declare("numbers", durable=True, arguments=arguments)

    def formed(self):
        for host in self.HOSTS:
            with self.connect(host) as connection:
                connection.channel().exchange_declare("marker", passive=True)

    def write(self, number):
        with self.connect("rabbitmq") as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.basic_publish("", "numbers", str(number), mandatory=True)

    def read(self, expected):
        # The messages are not acknowledged, so they return to the queue.
        numbers = set()
        with self.connect("rabbitmq") as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=65535)
            for _, _, body in channel.consume("numbers", inactivity_timeout=2):
                if body is None or expected <= numbers:
                    break
                numbers.add(int(body))
        return numbers


def attempt(action):
    """Returns whether `action` succeeded."""
    try:
        action()
    except Exception as error:
        print(repr(error), flush=True)
        return False
    return True


def write(application):
    while not attempt(application.set_up):
        time.sleep(1)

    with ACKNOWLEDGED.open("a", buffering=1) as record:
        for number in itertools.count():
            if attempt(lambda: application.write(number)):
                print(number, file=record)
            time.sleep(0.2)


def check(application):
    acknowledged = {int(line) for line in ACKNOWLEDGED.read_text().split()}
    lost = acknowledged - application.read(acknowledged)
    assert not lost, f"lost writes: {sorted(lost)}"


if __name__ == "__main__":
    name, command = sys.argv[1:]
    application = {"mongo": Mongo, "rabbitmq": RabbitMq}[name]()
    {"write": write, "formed": type(application).formed, "check": check}[command](application)
