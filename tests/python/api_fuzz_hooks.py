"""Schemathesis hooks for api_fuzz.py, and the names that they share with it."""

import os
from random import Random
from urllib.parse import quote

import requests
import schemathesis

USER, PASSWORD = "api-fuzzer", "api-fuzzer-password"
NODES = ["leveret@a", "leveret@b", "leveret@c"]
QUEUES = {
    "orders": {"x-queue-type": "quorum"},
    "orders-classic": {},
    "orders-paired": {"x-journal": "payments"},
}
# Names to use in place of the example of a path parameter.
ALTERNATIVES = {"leveret@a": NODES, "orders": list(QUEUES), "events": ["events", "amq.topic"]}
# The probability of replacing a generated name with one that exists.
EXISTING = 0.85
# Hypothesis resets the global generator before every case.
random = Random()


@schemathesis.hook
def filter_case(context, case):
    """Protects the user that sends the requests. Its permissions are restored by api_fuzz.py."""
    return case.method == "GET" or USER not in repr((case.path_parameters, case.body))


@schemathesis.hook
def map_case(context, case):
    """Replaces most generated names, because a random name almost always results in 404."""
    for parameter in case.operation.definition.raw["parameters"]:
        if parameter["in"] == "path" and "example" in parameter and random.random() < EXISTING:
            name = random.choice(existing_names(case.operation, parameter["example"]))
            case.path_parameters[parameter["name"]] = quote(str(name), safe="")
    if case.operation.path == "/nodes/{node}/retire":
        # A retired node exits, which would fail the next request to it.
        others = [name for name in NODES if name != os.environ["FUZZED_NODE"]]
        case.path_parameters["node"] = quote(random.choice(others), safe="")
    if isinstance(case.body, dict):
        fields = {"node": NODES, "backup": NODES, "confirm": ["payments"], "queue_pattern": [".*"]}
        for field, names in fields.items():
            if field in case.body and random.random() < EXISTING:
                case.body = case.body | {field: random.choice(names)}
    return case


def existing_names(operation, example):
    resource = operation.path.split("/")[1]
    if resource in ("connections", "channels") and " -> " in str(example):
        url = f"{operation.base_url}/{resource}"
        response = requests.get(url, auth=(USER, PASSWORD), timeout=30)
        if response.ok and response.json():
            return [item["name"] for item in response.json()]
    return ALTERNATIVES.get(example, [example])
