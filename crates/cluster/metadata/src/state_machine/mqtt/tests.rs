//! Tests of client IDs, session expiry and shared subscriptions.

use model::id::{ConnectionId, NodeId};
use model::mqtt::{MEMBER_ARGUMENT, OWNER_ARGUMENT};

use super::*;
use crate::access::{Access, Right};
use crate::command::{Command, DeclareQueue};
use crate::coordination::CoordinationCommand;
use crate::fixture::{StateExt, exclusive, put_node, queue, records, state, table, text, to_queue};
use crate::limits::Limits;
use crate::objects::client_claim::{StoredLogin, StoredWill};
use crate::objects::permission::TopicPermission;
use crate::routes::content::NoContent;
use crate::store::{WriteOp, dump};

const GROUP: &str = "mqtt-shared-g/t";

/// Nodes 7 and 8, which have the numbers 1 and 2.
fn two_nodes() -> State {
    let mut state = state();
    state.apply(put_node(7, "a", 1)).unwrap();
    state.apply(put_node(8, "b", 1)).unwrap();
    state
}

fn connection(node: u16) -> ConnectionId {
    ConnectionId::new(node, 1, 1)
}

fn claim(client_id: &str, node: u16) -> ClientClaim {
    let (vhost, user) = ("/".into(), "guest".into());
    ClientClaim {
        vhost,
        client_id: client_id.into(),
        owner: connection(node),
        user,
        user_backend: None,
        will: None,
    }
}

/// The state is the number of the node.
fn release(node: u8) -> Command {
    Command::ReleaseClientId { claim: claim("c", node.into()), state: vec![node] }
}

fn reloaded(state: &State) -> State {
    let mut bytes = bytes::BytesMut::new();
    dump::write(state, &mut bytes);
    let copy = dump::read(&bytes).unwrap();
    assert_eq!(records(&copy), records(state));
    copy
}

/// Applies a command, and checks that its writes turn the old records into the new ones.
fn apply(state: &mut State, command: Command) -> Outcome {
    let key = |write: &WriteOp| match write {
        WriteOp::Put(key, _) | WriteOp::Delete(key) => key.clone(),
    };
    let mut stored = records(state);
    let outcome = state.apply(command).unwrap();
    for write in &outcome.records {
        stored.retain(|old| key(old) != key(write));
        stored.extend(matches!(write, WriteOp::Put(..)).then(|| write.clone()));
    }
    stored.sort_by_key(|write| format!("{write:?}"));
    assert_eq!(stored, records(state));
    outcome
}

#[test]
fn a_session_is_offline_while_its_client_id_has_no_claim() {
    let mut state = two_nodes();
    let [qos_0, qos_1] = session_queues("c").map(|name| state.add_queue(&name).id);
    let ids = [qos_0, qos_1, state.add_queue("other").id];
    assert_eq!(ids.map(|id| state.is_session_offline(id)), [true, true, false]);
    apply(&mut state, Command::ClaimClientId(claim("c", 1)));
    assert_eq!(ids.map(|id| state.is_session_offline(id)), [false; 3]);
    apply(&mut state, release(1));
    assert!(state.is_session_offline(qos_1));
}

#[test]
fn a_claim_replaces_the_earlier_one_and_only_its_owner_releases_it() {
    let mut state = two_nodes();
    assert_eq!(apply(&mut state, Command::ClaimClientId(claim("c", 1))).previous_owner, None);
    let replaced = apply(&mut state, Command::ClaimClientId(claim("c", 2))).previous_owner;
    assert_eq!(replaced, Some(connection(1)));
    let mut state = reloaded(&state);
    assert_eq!(apply(&mut state, release(1)), Outcome::default());
    assert!(state.has_claim(&claim("c", 2)) && !state.has_claim(&claim("c", 1)));
    apply(&mut state, release(2));
    assert_eq!(state.client_claim("/", "c"), None);
    let elsewhere = ClientClaim { vhost: "missing".into(), ..claim("c", 1) };
    assert_eq!(state.expect_refusal(Command::ClaimClientId(elsewhere)).code, 404);
}

#[test]
fn the_state_of_a_session_goes_to_the_next_claim_and_ends_with_its_queue() {
    let ([_, name], mut state) = (session_queues("c"), two_nodes());
    let take = |state: &mut State| {
        apply(state, Command::ClaimClientId(claim("c", 1))).session_state.map(|it| it.to_vec())
    };
    take(&mut state);
    apply(&mut state, release(1));
    assert_eq!(take(&mut state), None, "the session has no queue");
    apply(&mut state, Command::DeclareQueue(queue(&name)));
    apply(&mut state, release(1));
    let mut state = reloaded(&state);
    assert_eq!([take(&mut state), take(&mut state)], [Some(vec![1]), None]);
    apply(&mut state, release(1));
    apply(&mut state, Command::Coordinate(CoordinationCommand::SetClusterId { cluster_id: 2 }));
    assert_eq!(take(&mut state), None, "the metadata was recovered");
    apply(&mut state, release(1));
    let (vhost, name) = ("/".into(), name.into());
    apply(&mut state, Command::DeleteQueue { vhost, name, id: None, term: None });
    assert_eq!(take(&mut state), None);
}

#[test]
fn only_the_current_claim_saves_a_state_which_outlasts_further_claims() {
    let mut state = two_nodes();
    let save =
        |node: u8| Command::SaveSession { claim: claim("c", node.into()), state: vec![node] };
    assert!(state.check_features(&save(1)).is_err());
    state.version = V2;
    state.add_queue(&session_queues("c")[1]);
    state.apply(Command::ClaimClientId(claim("c", 1))).unwrap();
    apply(&mut state, save(1));
    let mut state = reloaded(&state);
    for node in [2, 3] {
        let outcome = apply(&mut state, Command::ClaimClientId(claim("c", node)));
        assert_eq!(outcome.session_state.as_deref(), Some(&[1][..]));
    }
    assert_eq!(state.expect_refusal(save(1)).code, code::CONNECTION_FORCED);
}

#[test]
fn the_queue_for_qos_0_ends_with_the_other_queue_of_its_session() {
    let names = session_queues("qos1");
    for (deleted, remaining) in [(0, [false, true]), (1, [false, false])] {
        let mut state = two_nodes();
        for name in &names {
            apply(&mut state, Command::DeclareQueue(queue(name)));
        }
        let queues = names.each_ref().map(|name| state.queue("/", name).unwrap());
        assert_eq!(queues.map(|queue| state.ends_with_session(queue)), [true, false]);
        let (vhost, name) = ("/".into(), names[deleted].as_str().into());
        apply(&mut state, Command::DeleteQueue { vhost, name, id: None, term: None });
        assert_eq!(names.each_ref().map(|name| state.queue("/", name).is_some()), remaining);
    }
}

#[test]
fn claims_end_with_their_boot_or_their_vhost() {
    for (command, remaining) in [
        (put_node(7, "a", 1), [true, true]),
        (Command::BootEnded { id: 7, boot: 0 }, [true, true]),
        (Command::BootEnded { id: 7, boot: 1 }, [false, true]),
        (put_node(7, "a", 2), [false, true]),
        (put_node(9, "b", 1), [true, false]),
        (Command::DeleteVhost { name: "/".into() }, [false, false]),
    ] {
        let (mut state, claims) = (two_nodes(), [claim("c", 1), claim("d", 2)]);
        for claim in &claims {
            apply(&mut state, Command::ClaimClientId(claim.clone()));
        }
        let context = format!("{command:?}");
        apply(&mut state, command);
        assert_eq!(claims.map(|claim| state.has_claim(&claim)), remaining, "{context}");
        assert_eq!(state.has_transient_objects(state.node(NodeId(7)).unwrap()), remaining[0]);
    }
}

fn with_will(claim: ClientClaim, keep_alive_secs: Option<u16>) -> ClientClaim {
    let (message, login) = ("A".repeat(4096), StoredLogin::default());
    let will = StoredWill { message, retain: false, delay_secs: 0, keep_alive_secs, login };
    ClientClaim { will: Some(Arc::new(will)), ..claim }
}

#[test]
fn a_will_outlives_its_node_and_is_adopted_once() {
    let open = with_will(claim("c", 1), Some(60));
    let ended = Command::BootEnded { id: 7, boot: 1 };
    for command in [ended, put_node(7, "a", 2), put_node(9, "a", 1), Command::ForgetNode { id: 7 }]
    {
        let mut state = two_nodes();
        apply(&mut state, Command::ClaimClientId(open.clone()));
        assert!(!state.has_transient_objects(state.node(NodeId(7)).unwrap()));
        apply(&mut state, command);
        let mut state = reloaded(&state);
        assert_eq!(**state.client_claim("/", "c").unwrap(), open);
        let command = Command::ClaimClientId(with_will(claim("c", 2), Some(2))).into();
        let adopt = Command::Fenced { claim: claim("c", 1), command };
        assert_eq!(apply(&mut state, adopt.clone()).replaced_claim.as_deref(), Some(&open));
        assert_eq!(state.expect_refusal(adopt).code, code::CONNECTION_FORCED);
    }
}

#[test]
fn a_pending_will_goes_to_the_next_claim_with_the_state_of_its_session() {
    let (mut state, closed) = (two_nodes(), with_will(claim("c", 1), None));
    state.add_queue(&session_queues("c")[1]);
    apply(&mut state, Command::ClaimClientId(with_will(claim("c", 1), Some(60))));
    let release = Command::ReleaseClientId { claim: closed.clone(), state: vec![1] };
    assert!(apply(&mut state, release).deleted);
    let outcome = apply(&mut state, Command::ClaimClientId(claim("c", 2)));
    assert_eq!((outcome.replaced_claim.as_deref(), outcome.previous_owner), (Some(&closed), None));
    assert_eq!(outcome.session_state.as_deref(), Some(&[1][..]));
}

#[test]
fn wills_count_towards_the_capacity_until_they_are_released() {
    let mut state = two_nodes();
    let before = state.vhosts["/"].holdings.clone();
    let connect = |id| Command::ClaimClientId(with_will(claim(id, 1), Some(60)));
    apply(&mut state, connect("c"));
    assert_ne!(state.vhosts["/"].holdings, before);
    assert_eq!(state.vhosts["/"].holdings, reloaded(&state).vhosts["/"].holdings);
    let commands = [connect("c"), connect("d"), Command::ClaimClientId(claim("d", 1))];
    let fits = commands.map(|command| state.check_limits(&command, Limits::Client, 1).is_ok());
    assert_eq!(fits, [true, false, true]);
    apply(&mut state, release(1));
    assert_eq!(state.vhosts["/"].holdings, before);
}

#[test]
fn only_its_owner_and_administrators_use_a_session() {
    let (mut state, names) = (two_nodes(), session_queues("c"));
    for user in ["alice", "bob"] {
        state.add_user(user, ".*", ".*", ".*");
    }
    // As an MQTT client and through other protocols, for alice and then bob.
    let allowed = |state: &State| {
        [("alice", Some("c")), ("alice", None), ("bob", Some("c")), ("bob", None)].map(|it| {
            let access = state.access(it.0, "/").unwrap().for_client(it.1.map(Arc::from));
            let check = |name: &String| access.check_queue(state, Right::Read, name).is_ok();
            assert_eq!(check(&names[0]), check(&names[1]));
            check(&names[1])
        })
    };
    let (nobody, alice) = ([true, false, true, false], [true, true, false, false]);
    assert_eq!(allowed(&state), nobody);
    let held = ClientClaim { user: "alice".into(), ..claim("c", 1) };
    apply(&mut state, Command::ClaimClientId(held.clone()));
    assert_eq!(allowed(&state), alice);
    let external = ClientClaim { user_backend: Some("http".into()), ..held };
    apply(&mut state, Command::ClaimClientId(external));
    assert_eq!(allowed(&state), [false; 4]);
    apply(&mut state, release(1));

    let owned = table([(OWNER_ARGUMENT, text("internal:alice"))]);
    for (user, arguments, expected) in
        [("importer", table([]), nobody), ("alice", table([]), alice), ("bob", owned, alice)]
    {
        apply(&mut state, delete_queue(&names[1]));
        let declare = DeclareQueue { user: user.into(), arguments, ..queue(&names[1]) };
        apply(&mut state, Command::DeclareQueue(declare));
        assert_eq!(allowed(&state), expected, "{user}");
    }
    assert!(state.route_to_names("", &names[1], &NoContent).is_empty());
    state.add_exchange("e", "topic");
    state.add_queue(GROUP);
    let bob = state.access("bob", "/").unwrap();
    for binding in [membership(&names[1]), to_queue("e", "t", &names[1])] {
        assert_eq!(state.check_bind(&binding, None, Some(&bob)).unwrap_err().code, 403);
    }
    let (queue, owner) = (state.queue("/", &names[1]).unwrap().id, bob.identity());
    apply(&mut state, Command::SetSessionOwner { queue, owner });
    assert_eq!(allowed(&reloaded(&state)), [false, false, true, true]);
}

#[test]
fn the_expiry_of_a_queue_is_replaced_and_removed() {
    let mut state = state();
    let id = state.add_queue("q").id;
    let before = records(&state);
    for expires_ms in [Some(1000), Some(2000), None] {
        let outcome = apply(&mut state, Command::SetQueueExpiry { queue: id, expires_ms });
        assert_eq!(outcome.queues_changed, [id]);
        let settings = state.effective_queue(state.queue("/", "q").unwrap());
        assert_eq!(settings.expires.map(|expires| expires.0), expires_ms);
        assert_eq!(state.vhosts["/"].holdings, reloaded(&state).vhosts["/"].holdings);
    }
    assert_eq!(records(&state), before);
    let unknown = Command::SetQueueExpiry { queue: QueueId(id.0 + 1), expires_ms: Some(1) };
    assert_eq!(apply(&mut state, unknown), Outcome::default());
}

fn membership(member: &str) -> Binding {
    Binding { arguments: table([(MEMBER_ARGUMENT, text(member))]), ..to_queue("e", "t", GROUP) }
}

fn delete_queue(name: &str) -> Command {
    Command::DeleteQueue { vhost: "/".into(), name: name.into(), id: None, term: None }
}

#[test]
fn a_group_is_deleted_once_with_its_last_member() {
    let unbind = |member| Command::Unbind(membership(member));
    let delete_exchange =
        Command::DeleteExchange { vhost: "/".into(), name: "e".into(), if_unused: false };
    let disconnect = Command::DeleteExclusiveQueues { owner: connection(1) };
    for (commands, remaining) in [
        (vec![unbind("a")], &["ab"][..]),
        (vec![delete_queue("a")], &["ab"]),
        (vec![put_node(7, "a", 2)], &["a"]),
        (vec![unbind("a"), unbind("ab")], &[]),
        (vec![delete_queue("a"), disconnect], &[]),
        (vec![unbind("a"), put_node(7, "a", 2)], &[]),
        (vec![delete_queue(GROUP)], &[]),
        (vec![delete_exchange], &[]),
        (vec![Command::DeleteVhost { name: "/".into() }], &[]),
    ] {
        let mut state = two_nodes();
        state.add_exchange("e", "topic");
        for declare in [queue(GROUP), queue("a"), exclusive("ab", connection(1).0)] {
            apply(&mut state, Command::DeclareQueue(DeclareQueue { home: NodeId(7), ..declare }));
        }
        state.add_binding(membership("a"));
        state.add_binding(membership("ab"));
        let (mut state, context) = (reloaded(&state), format!("{commands:?}"));
        let deleted = commands.into_iter().flat_map(|it| apply(&mut state, it).queues_deleted);
        let deletions = deleted.filter(|queue| &*queue.name == GROUP).count();
        assert_eq!(deletions, usize::from(remaining.is_empty()), "{context}");
        assert_eq!(state.queue("/", GROUP).is_none(), remaining.is_empty(), "{context}");
        for member in ["a", "ab"] {
            let expected = usize::from(remaining.contains(&member));
            assert_eq!(state.memberships("/", member).count(), expected, "{context}");
        }
    }
}

#[test]
fn a_group_with_an_ordinary_binding_outlives_its_members() {
    let mut state = state();
    state.add_exchange("e", "topic");
    state.add_queue(GROUP);
    state.add_queue("a");
    state.add_binding(membership("a"));
    state.add_binding(to_queue("e", "other", GROUP));
    apply(&mut state, delete_queue("a"));
    assert!(state.queue("/", GROUP).is_some());
    assert_eq!(membership("mqtt-shared-h/t").member_queue(), None, "groups do not nest");
}

#[test]
fn topic_permissions_contain_the_literal_client_id() {
    let mut state = state();
    let permit = |state: &mut State, pattern: &str| {
        let permission = TopicPermission {
            vhost: "/".into(),
            user: "guest".into(),
            exchange: "amq.topic".into(),
            write: pattern.to_owned(),
            read: pattern.to_owned(),
        };
        state.apply(Command::PutTopicPermission(permission)).unwrap();
    };
    let allows = |access: &Access, key| access.check_topic(Right::Read, "amq.topic", key).is_ok();
    permit(&mut state, r"^d\.{client_id}\.");
    let access =
        |id: Option<&str>| state.access("guest", "/").unwrap().for_client(id.map(Arc::from));
    for (client_id, key, expected) in [
        (Some("c"), "d.c.#", true),
        (Some("c"), "d.e.#", false),
        (Some("c|"), "d.c|.x", true),
        (Some("c|"), "d.c.x", false),
        (None, "d.c.x", false),
        // The binding would receive the messages of every client.
        (Some("*"), "d.*.#", false),
    ] {
        assert_eq!(allows(&access(client_id), key), expected, "{client_id:?} {key}");
    }
    let before = access(Some("c"));
    let mut current = before.clone();
    state.add_user("other", "", "", "");
    current.refresh(&state);
    assert!(current.has_same_permission(&before) && allows(&current, "d.c.x"));
    permit(&mut state, r"^e\.{client_id}$");
    current.refresh(&state);
    assert!(!current.has_same_permission(&before));
    assert!(allows(&current, "e.c") && !allows(&current, "d.c.x"));
}

#[test]
fn topic_permissions_tell_dots_from_levels() {
    for (pattern, name, topic, expected) in [
        (r"^d\.{username}\.", "a", "d/a/v1.2", true),
        (r"^d\.{username}\.", "a", "d/a.b/x", false),
        (r"^d\.{username}\.", "a.b", "d/a.b/v1.2", true),
        (r"^d\.{username}\.", "a.b", "d/a/b/x", false),
        (r"^d\.{username}\.", "a/b", "d/a.b/x", false),
        (r"^d\.{username}\.", "a/b", "d/a/b/x", false),
        (r"^d\.{username}\.", "+", "d/+/x", false),
        (r"^d\.{username}\.{client_id}$", "{client_id}", "d/{client_id}/{client_id}", true),
        (r"^d\.{client_id}\.", "a", "d/a.b/x", false),
        (r"^d\.{client_id}\.", "a.b", "d/a.b/x", true),
        (r"\.{client_id}$", "b", "d/a.b", false),
        (r"^d\.a\.", "u", "d/a.b/x", false),
        (r"^v1[./]0\.", "u", "v1.0/x", true),
    ] {
        let mut state = state();
        state.add_user(name, ".*", ".*", ".*");
        let (vhost, user, exchange) = ("/".into(), name.into(), "amq.topic".into());
        let (write, read) = (pattern.to_owned(), pattern.to_owned());
        let permission = TopicPermission { vhost, user, exchange, write, read };
        state.apply(Command::PutTopicPermission(permission)).unwrap();
        let access = state.access(name, "/").unwrap().for_client(Some(name.into()));
        for right in [Right::Read, Right::Write] {
            let key = model::mqtt::routing_key(topic);
            let result = state.check_routing_key(&access, right, "amq.topic", &key, Some(topic));
            assert_eq!(result.is_ok(), expected, "{pattern} {name} {topic}");
        }
    }
}

#[test]
fn a_replaced_connection_changes_nothing() {
    let mut state = two_nodes();
    state.apply(Command::DeclareQueue(queue("q"))).unwrap();
    let delete =
        |node| Command::Fenced { claim: claim("c", node), command: delete_queue("q").into() };
    for node in [1, 2] {
        apply(&mut state, Command::ClaimClientId(claim("c", node)));
    }
    assert_eq!(state.apply(delete(1)).unwrap_err().code, code::CONNECTION_FORCED);
    assert_eq!(apply(&mut state, delete(2)).queues_deleted.len(), 1);
}

#[test]
fn a_session_that_has_ended_does_not_join_a_group() {
    let mut state = two_nodes();
    state.add_exchange("e", "topic");
    state.apply(Command::DeclareQueue(queue(GROUP))).unwrap();
    assert!(!apply(&mut state, Command::Bind(membership("ended"))).created);
}
