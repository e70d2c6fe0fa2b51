//! Invalid member and node operations, with the errors expected from the HTTP API and `leveretctl`.
//!
//! The tables assume this fixture: quorum queue `q` has members on three nodes, of which `n2` is
//! down; quorum queue `one` has a single member on `n0`; and `classic` is a classic queue.

use serde_json::{Value, json};

/// An invalid operation as an HTTP request and a `leveretctl` command, with the error expected from
/// each.
pub(crate) struct RefusalCase {
    pub(crate) method: &'static str,
    pub(crate) path: &'static str,
    pub(crate) body: Value,
    pub(crate) status: u16,
    pub(crate) reason: &'static str,
    pub(crate) cli_args: &'static [&'static str],
    pub(crate) exit_code: i32,
    pub(crate) error: &'static str,
}

/// An operation on many queues that reports its failures as `[name, size, result]` rows.
pub(crate) struct BulkCase {
    pub(crate) method: &'static str,
    pub(crate) path: &'static str,
    pub(crate) body: Value,
    pub(crate) cli_args: &'static [&'static str],
    pub(crate) expected: Value,
}

const NOT_FOUND: &str = "Not Found";
const UNKNOWN_QUEUE: &str = "Queue 'absent' in virtual host '/' does not exist";
const CLASSIC_QUEUE: &str =
    "Queue 'classic' in virtual host '/' is a classic queue with one copy, which has no members";
const UNKNOWN_NODE: &str = "Node leveret@n9 is not a member of the cluster";

#[expect(clippy::too_many_lines, reason = "a table of cases")]
pub(crate) fn refusal_cases() -> Vec<RefusalCase> {
    let case = |method, path, body, status, reason, cli_args, exit_code, error| RefusalCase {
        method,
        path,
        body,
        status,
        reason,
        cli_args,
        exit_code,
        error,
    };
    let node = |node: &str| json!({ "node": node });
    let forced = |node: &str| json!({ "node": node, "force": true });
    vec![
        // Unknown node.
        case(
            "POST",
            "queues/quorum/%2F/q/replicas/add",
            node("leveret@n9"),
            404,
            NOT_FOUND,
            &["add_member", "q", "leveret@n9"],
            65,
            UNKNOWN_NODE,
        ),
        case(
            "DELETE",
            "queues/quorum/%2F/q/replicas/delete",
            node("leveret@n9"),
            404,
            NOT_FOUND,
            &["delete_member", "q", "leveret@n9"],
            65,
            UNKNOWN_NODE,
        ),
        case(
            "POST",
            "queues/quorum/replicas/on/leveret%40n9/grow",
            json!({}),
            404,
            NOT_FOUND,
            &["grow", "leveret@n9", "all"],
            65,
            UNKNOWN_NODE,
        ),
        case(
            "DELETE",
            "queues/quorum/replicas/on/leveret%40n9/shrink",
            json!({}),
            404,
            NOT_FOUND,
            &["shrink", "leveret@n9"],
            65,
            UNKNOWN_NODE,
        ),
        case(
            "POST",
            "queues/quorum/%2F/q/replicas/force-shrink",
            forced("leveret@n9"),
            404,
            NOT_FOUND,
            &["force_shrink", "q", "leveret@n9", "--force"],
            65,
            UNKNOWN_NODE,
        ),
        case(
            "POST",
            "queues/quorum/replicas/on/leveret%40n9/force-shrink",
            json!({"force": true}),
            404,
            NOT_FOUND,
            &["force_shrink_all", "leveret@n9", "--force"],
            65,
            UNKNOWN_NODE,
        ),
        case(
            "POST",
            "nodes/leveret%40n9/drain",
            json!({}),
            404,
            NOT_FOUND,
            &["drain", "leveret@n9"],
            65,
            UNKNOWN_NODE,
        ),
        case(
            "POST",
            "nodes/leveret%40n9/revive",
            json!({}),
            404,
            NOT_FOUND,
            &["revive", "leveret@n9"],
            65,
            UNKNOWN_NODE,
        ),
        case(
            "DELETE",
            "nodes/leveret%40n9",
            json!({}),
            404,
            NOT_FOUND,
            &["forget_cluster_node", "leveret@n9"],
            65,
            UNKNOWN_NODE,
        ),
        // Unknown queue.
        case(
            "POST",
            "queues/quorum/%2F/absent/replicas/add",
            node("leveret@n1"),
            404,
            NOT_FOUND,
            &["add_member", "absent", "leveret@n1"],
            65,
            UNKNOWN_QUEUE,
        ),
        case(
            "DELETE",
            "queues/quorum/%2F/absent/replicas/delete",
            node("leveret@n1"),
            404,
            NOT_FOUND,
            &["delete_member", "absent", "leveret@n1"],
            65,
            UNKNOWN_QUEUE,
        ),
        case(
            "POST",
            "queues/quorum/%2F/absent/replicas/force-shrink",
            forced("leveret@n1"),
            404,
            NOT_FOUND,
            &["force_shrink", "absent", "leveret@n1", "--force"],
            65,
            UNKNOWN_QUEUE,
        ),
        case(
            "GET",
            "queues/quorum/%2F/absent/status",
            json!({}),
            404,
            NOT_FOUND,
            &["quorum_status", "absent"],
            65,
            UNKNOWN_QUEUE,
        ),
        case(
            "GET",
            "queues/quorum/%2F/absent/plan",
            json!({}),
            404,
            NOT_FOUND,
            &["reconcile", "plan", "absent"],
            65,
            UNKNOWN_QUEUE,
        ),
        case(
            "GET",
            "queues/quorum/%2F/absent/peek/1",
            json!({}),
            404,
            NOT_FOUND,
            &["peek", "absent", "1"],
            65,
            UNKNOWN_QUEUE,
        ),
        case(
            "POST",
            "queues/quorum/%2F/absent/checkpoint",
            json!({}),
            404,
            NOT_FOUND,
            &["reclaim_quorum_memory", "absent"],
            65,
            UNKNOWN_QUEUE,
        ),
        case(
            "PUT",
            "queues/quorum/%2F/absent/leader",
            node("leveret@n1"),
            404,
            NOT_FOUND,
            &["transfer_leadership", "absent", "leveret@n1"],
            65,
            UNKNOWN_QUEUE,
        ),
        // Classic queue.
        case(
            "POST",
            "queues/quorum/%2F/classic/replicas/add",
            node("leveret@n1"),
            400,
            "not a quorum queue",
            &["add_member", "classic", "leveret@n1"],
            65,
            CLASSIC_QUEUE,
        ),
        case(
            "DELETE",
            "queues/quorum/%2F/classic/replicas/delete",
            node("leveret@n1"),
            400,
            "not a quorum queue",
            &["delete_member", "classic", "leveret@n1"],
            65,
            CLASSIC_QUEUE,
        ),
        case(
            "POST",
            "queues/quorum/%2F/classic/replicas/force-shrink",
            forced("leveret@n0"),
            400,
            "not a quorum queue",
            &["force_shrink", "classic", "leveret@n0", "--force"],
            65,
            CLASSIC_QUEUE,
        ),
        case(
            "GET",
            "queues/quorum/%2F/classic/peek/1",
            json!({}),
            400,
            "Cannot peek into a classic queue",
            &["peek", "classic", "1"],
            65,
            "Cannot peek into a classic queue",
        ),
        case(
            "POST",
            "queues/quorum/%2F/classic/checkpoint",
            json!({}),
            400,
            "not a quorum queue",
            &["reclaim_quorum_memory", "classic"],
            65,
            CLASSIC_QUEUE,
        ),
        case(
            "GET",
            "queues/quorum/%2F/classic/status",
            json!({}),
            400,
            "not a quorum queue",
            &["quorum_status", "classic"],
            65,
            CLASSIC_QUEUE,
        ),
        case(
            "PUT",
            "queues/quorum/%2F/classic/leader",
            node("leveret@n1"),
            400,
            "not a quorum queue",
            &["transfer_leadership", "classic", "leveret@n1"],
            65,
            CLASSIC_QUEUE,
        ),
        case(
            "GET",
            "queues/quorum/%2F/classic/plan",
            json!({}),
            400,
            "not a quorum queue",
            &["reconcile", "plan", "classic"],
            65,
            CLASSIC_QUEUE,
        ),
        // No such message.
        case(
            "GET",
            "queues/quorum/%2F/q/peek/11",
            json!({}),
            400,
            "Target queue does not have a message at that position",
            &["peek", "q", "11"],
            65,
            "Target queue does not have a message at that position",
        ),
        case(
            "PUT",
            "queues/quorum/%2F/q/leader",
            node("leveret@n9"),
            404,
            NOT_FOUND,
            &["transfer_leadership", "q", "leveret@n9"],
            65,
            UNKNOWN_NODE,
        ),
        // Removal of the last member.
        case(
            "DELETE",
            "queues/quorum/%2F/one/replicas/delete",
            node("leveret@n0"),
            503,
            "last_node",
            &["delete_member", "one", "leveret@n0"],
            69,
            "the last node cannot be removed",
        ),
        // The target node is down or not a voter, or the change would leave no running majority.
        case(
            "POST",
            "queues/quorum/%2F/one/replicas/add",
            node("leveret@n2"),
            503,
            "node_not_running",
            &["add_member", "one", "leveret@n2"],
            69,
            "the node is not running",
        ),
        case(
            "DELETE",
            "queues/quorum/%2F/q/replicas/delete",
            node("leveret@n1"),
            503,
            "1 of the 2 remaining members are running, which is not a majority; start the others \
             first, because with force the queue is unavailable until then",
            &["delete_member", "q", "leveret@n1"],
            69,
            "1 of the 2 remaining members are running, which is not a majority; start the others \
             first, because with force the queue is unavailable until then",
        ),
        case(
            "POST",
            "queues/quorum/%2F/q/replicas/force-shrink",
            forced("leveret@n2"),
            503,
            "node_not_running",
            &["force_shrink", "q", "leveret@n2", "--force"],
            69,
            "the node is not running",
        ),
        case(
            "PUT",
            "queues/quorum/%2F/q/leader",
            node("leveret@n2"),
            503,
            "the node is not running",
            &["transfer_leadership", "q", "leveret@n2"],
            69,
            "the node is not running",
        ),
        case(
            "PUT",
            "queues/quorum/%2F/one/leader",
            node("leveret@n1"),
            503,
            "leveret@n1 is not a voter",
            &["transfer_leadership", "one", "leveret@n1"],
            69,
            "leveret@n1 is not a voter",
        ),
        case(
            "POST",
            "queues/quorum/%2F/q/checkpoint",
            json!({}),
            503,
            "on leveret@n2: the node did not respond",
            &["reclaim_quorum_memory", "q"],
            69,
            "on leveret@n2: the node did not respond",
        ),
        // Destructive operations that are unnecessary, inapplicable or not forced.
        case(
            "POST",
            "queues/quorum/%2F/q/replicas/force-shrink",
            forced("leveret@n0"),
            503,
            "2 of 3 members are running, which is a majority: remove the others one by one",
            &["force_shrink", "q", "leveret@n0", "--force"],
            69,
            "2 of 3 members are running, which is a majority: remove the others one by one",
        ),
        case(
            "POST",
            "queues/quorum/%2F/q/replicas/force-shrink",
            node("leveret@n0"),
            400,
            "messages stored only on the other members will be lost: force must be true",
            &["force_shrink", "q", "leveret@n0"],
            65,
            "messages stored only on the other members will be lost: force must be true",
        ),
        case(
            "POST",
            "queues/quorum/%2F/one/replicas/force-shrink",
            forced("leveret@n1"),
            503,
            "no_local_member",
            &["force_shrink", "one", "leveret@n1", "--force"],
            69,
            "the node has no usable member of the queue; choose a node from `leveretctl \
             quorum_status`, or if the nodes of all members were wiped, run `leveretctl \
             delete_queue` and declare the queue again",
        ),
        case(
            "DELETE",
            "nodes/leveret%40n1",
            json!({}),
            400,
            "node leveret@n1 is running; drain it, then forget it from another node",
            &["forget_cluster_node", "leveret@n1"],
            65,
            "node leveret@n1 is running; drain it, then forget it from another node",
        ),
        // Invalid arguments.
        case(
            "POST",
            "queues/quorum/%2F/one/replicas/add",
            json!({"node": "leveret@n1", "membership": "non_voter"}),
            400,
            "permanent non-voters are not supported",
            &["add_member", "one", "leveret@n1", "--membership", "non_voter"],
            65,
            "permanent non-voters are not supported",
        ),
        case(
            "POST",
            "queues/quorum/replicas/grow",
            json!({"count": 0}),
            400,
            "count must be a positive number",
            &["grow_to_count", "0", "all"],
            65,
            "count must be a positive number",
        ),
    ]
}

pub(crate) fn bulk_cases() -> Vec<BulkCase> {
    let node_down_rows = json!([["one", 1, "error: node_not_running"]]);
    vec![
        BulkCase {
            method: "POST",
            path: "queues/quorum/replicas/on/leveret%40n2/grow",
            body: json!({"queue_pattern": "^one$"}),
            cli_args: &["grow", "leveret@n2", "all", "--queue-pattern", "^one$"],
            expected: node_down_rows,
        },
        BulkCase {
            method: "POST",
            path: "queues/quorum/replicas/checkpoint",
            body: json!({"queue_pattern": "^q$"}),
            cli_args: &["force_checkpoint", "--queue-pattern", "^q$"],
            expected: json!([["q", null, "error: on leveret@n2: the node did not respond"]]),
        },
        // Every queue gets a row, whatever its result.
        BulkCase {
            method: "DELETE",
            path: "queues/quorum/replicas/on/leveret%40n0/shrink",
            body: json!({}),
            cli_args: &["shrink", "leveret@n0"],
            expected: json!([
                ["one", 1, "error: the last node cannot be removed"],
                [
                    "q",
                    3,
                    "error: 1 of the 2 remaining members are running, which is not a majority; \
                     start the others first, because with force the queue is unavailable \
                     until then"
                ]
            ]),
        },
        BulkCase {
            method: "POST",
            path: "queues/quorum/replicas/on/leveret%40n0/force-shrink",
            body: json!({"force": true, "queue_pattern": "^q$"}),
            cli_args: &["force_shrink_all", "leveret@n0", "--force", "--queue-pattern", "^q$"],
            expected: json!([[
                "q",
                3,
                "error: 2 of 3 members are running, which is a majority: remove \
                                   the others one by one"
            ]]),
        },
    ]
}
