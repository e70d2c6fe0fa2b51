"""Runs the modules of Ansible's `community.rabbitmq`, which must be idempotent.

    ansible_modules.py

RabbitMQ's program names must be on the PATH, and must reach a new node.
"""

import json
import subprocess
import sys

SHOVEL = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
ALL = {"configure_priv": ".*", "write_priv": ".*", "read_priv": ".*"}
TOPICS = [{"vhost": "shop", "exchange": "amq.topic", "read_priv": ".*", "write_priv": "^own"}]
USER = {"user": "app", "password": "secret", "vhost": "shop", "update_password": "always"}
POLICY = {"name": "limit", "vhost": "shop", "pattern": r"^(?!amq\.).*"}
ABSENT = {"state": "absent"}

# Each of these changes something when it runs first, and nothing when it runs again.
CHANGES = [
    ("vhost", {"name": "shop", "tracing": True}),
    ("vhost", {"name": "shop", "tracing": False}),
    ("user", {**USER, **ALL, "tags": "monitoring,policymaker", "topic_permissions": TOPICS}),
    ("user", {**USER, **ALL, "password": "other", "read_priv": "^app"}),
    ("user_limits", {"user": "app", "max_connections": 5, "max_channels": 7}),
    ("user_limits", {"user": "app", **ABSENT}),
    ("vhost_limits", {"vhost": "shop", "max_connections": 5, "max_queues": 7}),
    ("vhost_limits", {"vhost": "shop", **ABSENT}),
    ("policy", {**POLICY, "tags": {"max-length": 10}, "apply_to": "queues", "priority": "3"}),
    ("policy", {**POLICY, "tags": {"max-length": 20}}),
    ("policy", {"name": "limit", "vhost": "shop", **ABSENT}),
    ("parameter", {"component": "shovel", "name": "s", "value": json.dumps(SHOVEL)}),
    ("parameter", {"component": "shovel", "name": "s", **ABSENT}),
    ("global_parameter", {"name": "owner", "value": '"ops"'}),
    ("global_parameter", {"name": "owner", **ABSENT}),
    ("upgrade", {"action": "drain"}),
    ("upgrade", {"action": "revive"}),
    ("user", {"user": "app", **ABSENT}),
    ("vhost", {"name": "shop", **ABSENT}),
]


def run(module, arguments):
    """Returns whether the module reports a change."""
    path = f"ansible_collections.community.rabbitmq.plugins.modules.rabbitmq_{module}"
    request = json.dumps({"ANSIBLE_MODULE_ARGS": arguments})
    done = subprocess.run(
        [sys.executable, "-m", path], input=request, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, (module, arguments, done.stdout, done.stderr)
    return json.loads(done.stdout)["changed"]


for module, arguments in CHANGES:
    changed = [run(module, arguments), run(module, arguments)]
    assert changed == [True, False], (module, arguments, changed)
for flag in ["quorum_queue", "khepri_db", "maintenance_mode_status"]:
    assert not run("feature_flag", {"name": flag}), flag
for action in ["await_online_quorum_plus_one", "await_online_synchronized_mirror", "post_upgrade"]:
    run("upgrade", {"action": action})
