use metadata::command::{Command, DeclareExchange};
use metadata::objects::parameter::Parameter;
use metadata::objects::policy::ApplyTo;
use metadata::objects::vhost::Vhost;
use serde_json::Value;

use super::*;
use crate::links::Owner;

fn put(state: &mut State, component: &str, name: &str, definition: &Value) {
    let (component, value) = (component.into(), json!({ "definition": definition }));
    let parameter = Parameter { component, vhost: "v".into(), name: name.into(), value };
    state.apply(Command::PutParameter(parameter)).unwrap();
}

fn federate(state: &mut State, key: &str, value: &str) {
    let policy = Policy {
        vhost: "v".into(),
        name: "p".into(),
        pattern: "^(x|hidden)$".into(),
        apply_to: ApplyTo::All,
        definition: Map::from_iter([(key.to_owned(), value.into())]),
        priority: 0,
        owner: None,
    };
    state.apply(Command::PutPolicy(policy)).unwrap();
}

/// The exchange `x` follows the upstream `east`.
fn state_with(upstream: &Value) -> State {
    let mut state = State::new();
    state.apply(Command::PutVhost(Vhost::named("v"))).unwrap();
    for name in ["x", "hidden"] {
        let declare = DeclareExchange {
            vhost: "v".into(),
            name: name.into(),
            kind: "topic".into(),
            durable: true,
            auto_delete: false,
            internal: name == "hidden",
            arguments: FieldTable::default(),
            user: "guest".into(),
            members: <_>::default(),
        };
        state.apply(Command::DeclareExchange(declare)).unwrap();
    }
    put(&mut state, UPSTREAM, "east", upstream);
    federate(&mut state, UPSTREAM, "east");
    state
}

fn link(upstream: &Value) -> FederationLink {
    links(&state_with(upstream), "v", "here").next().unwrap()
}

#[test]
fn upstream_queue_has_the_name_that_rabbitmq_gives_it() {
    for (upstream, name) in [
        (json!({"uri": "amqp://far"}), "federation: x -> here"),
        (json!({"uri": "amqp://far/v", "exchange": "y"}), "federation: y -> here:x"),
        (json!({"uri": "amqp://far/%2F"}), "federation: x -> here:v:x"),
    ] {
        assert_eq!(link(&upstream).source_queue(), name);
    }
}

#[test]
fn id_changes_only_with_the_place_of_the_queue() {
    let original = link(&json!({"uri": ["amqp://a", "amqp://b"]}));
    for (upstream, is_same) in [
        (json!({"uri": ["amqp://u:p@b", "amqp://a?heartbeat=5"], "prefetch-count": 1}), true),
        (json!({"uri": ["amqp://a", "amqp://c"]}), false),
        (json!({"uri": ["amqp://a", "amqp://b"], "exchange": "y"}), false),
    ] {
        assert_eq!(link(&upstream).id() == original.id(), is_same, "{upstream}");
        assert!(link(&upstream).has_same_purpose(&original));
    }
}

#[test]
fn sets_and_patterns_select_upstreams() {
    let mut state = state_with(&json!({"uri": "amqp://east", "exchange": "e"}));
    put(&mut state, UPSTREAM, "west", &json!({"uri": "amqp://west"}));
    let members = json!([{"upstream": "east", "exchange": "o"}, {"upstream": "missing"}]);
    put(&mut state, UPSTREAM_SET, "some", &members);
    for (key, value, expected) in [
        (UPSTREAM_SET, "all", "east/e west/x"),
        (UPSTREAM_SET, "some", "east/o"),
        (UPSTREAM_SET, "missing", ""),
        (federation::UPSTREAM_PATTERN, "^w", "west/x"),
    ] {
        federate(&mut state, key, value);
        let describe =
            |it: &FederationLink| format!("{}/{}", it.upstream.definition.name, it.upstream_name());
        assert_eq!(
            links(&state, "v", "").map(|it| describe(&it)).collect::<Vec<_>>().join(" "),
            expected
        );
    }
    assert_eq!(check_set("s", &members), Ok(true));
    assert_eq!(check_set("s", &json!([{"upstream": "east"}])), Ok(false));
    assert!(check_set("s", &json!([{"upstream": "east", "uri": "amqp://other"}])).is_err());
}

#[test]
fn links_that_cannot_run_have_a_reason() {
    let reason =
        |state: &State, limit| assess(state, "v", "here", limit).next().unwrap().1.unwrap();
    assert!(reason(&state_with(&json!({"uri": "amqp://"})), None).contains("its own upstream"));
    let long = json!({"uri": "amqp://far", "exchange": "y".repeat(240)});
    assert!(reason(&state_with(&long), None).contains("253 bytes"));
    let mut state = state_with(&json!({"uri": "amqp://far"}));
    put(&mut state, "shovel", "s", &json!({}));
    assert!(reason(&state, Some(1)).contains("limits.shovels_per_vhost"));
    let mut upstream = Parameter::clone(state.parameter(UPSTREAM, "v", "east").unwrap());
    upstream.value["owner"] = json!(Owner::Deleted { deleted: "u".into() });
    state.apply(Command::PutParameter(upstream)).unwrap();
    assert!(reason(&state, None).contains("is deleted"));
}

#[test]
fn invalid_definitions_are_refused_without_their_credentials() {
    let uri = "amqp://user:secret@far";
    for (value, expected) in [
        (json!({}), "Key \"uri\" not found"),
        (json!({"uri": [uri, "amqp://near/other"]}), "same virtual host"),
        (json!({"uri": uri, "max-hops": 0}), "from 1 to"),
        (json!({"uri": uri, "queue-type": "stream"}), "[classic,quorum]"),
        (json!({"uri": uri, "url": uri}), "Unrecognised terms"),
    ] {
        let definition =
            UpstreamDefinition { vhost: "v".into(), name: "u".into(), value, owner: None };
        let error = Upstream::try_from(definition).unwrap_err();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
    assert!(!format!("{:?}", link(&json!({ "uri": uri }))).contains("secret"));
}

#[test]
fn footprint_keeps_its_stored_form() {
    let stored = json!({
        "link": {
            "kind": "exchange", "name": "x", "cluster_name": "here",
            "upstream": {"vhost": "v", "name": "east", "value": {"uri": "amqp://far"}, "owner": null},
        },
        "upstream_cluster": "there", "is_bound": true,
    });
    let footprint: Footprint = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!((json!(footprint), &footprint.link), (stored, &link(&json!({"uri": "amqp://far"}))));
    assert_eq!(&*footprint.link.lock_id(), "federation/1bab86abc6b702297f0d7f87");
}

#[test]
fn policy_of_a_policymaker_cannot_use_the_upstream_of_another_user() {
    let mut state = state_with(&json!({"uri": "amqp:///private"}));
    let policy =
        Policy { owner: Some("maker".into()), ..Policy::clone(state.policy("v", "p").unwrap()) };
    state.apply(Command::PutPolicy(policy)).unwrap();
    let (_, refusal) = assess(&state, "v", "here", None).next().unwrap();
    assert!(refusal.unwrap().contains("did not set upstream 'east'"));
}
