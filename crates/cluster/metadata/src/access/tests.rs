//! Tests for authentication and authorization.

use serde_json::json;

use crate::access::{Right, password};
use crate::command::{Command, DeclareExchange, DeclareQueue};
use crate::fixture::{
    StateExt, exchange, policy, queue, state, table, text, to_exchange, to_queue,
};
use crate::objects::permission::TopicPermission;
use crate::objects::user::{HashingAlgorithm, User};
use crate::state::State;

fn refusal_text<T: std::fmt::Debug>(result: Result<T, crate::refusal::Refusal>) -> String {
    result.unwrap_err().to_string()
}

#[test]
fn password_hashes_match_rabbitmq_and_verify() {
    let salt = [0x90, 0x8d, 0xc6, 0x0a];
    // From RabbitMQ's documentation of password hashes.
    let documented = password::hash(HashingAlgorithm::Sha256, salt, b"test12");
    assert_eq!(documented, "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR");
    for algorithm in [HashingAlgorithm::Sha256, HashingAlgorithm::Sha512, HashingAlgorithm::Md5] {
        let user = User {
            incarnation: 0,
            password_changes: 0,
            name: "u".into(),
            password_hash: password::hash(algorithm, salt, b"pw"),
            hashing_algorithm: algorithm,
            tags: vec![],
        };
        assert!(password::verify(&user, b"pw"));
        assert!(!password::verify(&user, b"pW"));
        assert!(!password::verify(&user, b""));
        for password_hash in ["", "x", "AAAA", "AAAAAA=="] {
            let user = User { password_hash: password_hash.into(), ..user.clone() };
            assert!(!password::verify(&user, b"pw") && !password::verify(&user, b""));
        }
    }
}

#[test]
fn opening_vhost_requires_permission() {
    let mut state = state();
    state.add_user("u", "", "", "");
    assert!(state.access("u", "/").is_ok());
    assert_eq!(refusal_text(state.access("u", "v")), "NOT_ALLOWED - vhost v not found");
    let (vhost, user) = ("/".into(), "u".into());
    state.apply(Command::DeletePermission { vhost, user }).unwrap();
    assert_eq!(
        refusal_text(state.access("u", "/")),
        "NOT_ALLOWED - access to vhost '/' refused for user 'u'"
    );
}

#[test]
fn operations_require_matching_rights() {
    let mut state = state();
    state.add_user("u", "^u-", "^u-", "^u-");
    let access = Some(&state.access("u", "/").unwrap()).cloned();
    let access = access.as_ref();
    let suffix = "in vhost '/' refused for user 'u'";
    assert_eq!(
        refusal_text(state.check_declare_queue(&queue("q"), access)),
        format!("ACCESS_REFUSED - configure access to queue 'q' {suffix}")
    );
    assert_eq!(
        refusal_text(state.check_declare_exchange(&exchange("e", "direct"), access)),
        format!("ACCESS_REFUSED - configure access to exchange 'e' {suffix}")
    );
    assert_eq!(
        refusal_text(state.check_use_queue("/", "none", None, access)),
        format!("ACCESS_REFUSED - read access to queue 'none' {suffix}")
    );
    assert_eq!(
        refusal_text(state.check_bind(&to_queue("e", "", "q"), None, access)),
        format!("ACCESS_REFUSED - write access to queue 'q' {suffix}")
    );
    assert_eq!(
        refusal_text(state.check_bind(&to_queue("e", "", "u-q"), None, access)),
        format!("ACCESS_REFUSED - read access to exchange 'e' {suffix}")
    );
    assert_eq!(
        refusal_text(access.unwrap().check_exchange(Right::Write, "")),
        format!("ACCESS_REFUSED - write access to exchange 'amq.default' {suffix}")
    );
    let arguments = table([("x-dead-letter-exchange", text(""))]);
    assert_eq!(
        refusal_text(
            state.check_declare_queue(&DeclareQueue { arguments, ..queue("u-q") }, access)
        ),
        format!("ACCESS_REFUSED - write access to exchange 'amq.default' {suffix}")
    );
    let arguments = table([("alternate-exchange", text("foo"))]);
    let declare = DeclareExchange { arguments, ..exchange("u-x", "direct") };
    assert_eq!(
        refusal_text(state.check_declare_exchange(&declare, access)),
        format!("ACCESS_REFUSED - write access to exchange 'foo' {suffix}")
    );
}

#[test]
fn any_right_allows_passive_declare() {
    let mut state = state();
    state.add_queue("q");
    let passive = |state: &State| {
        let access = state.access("u", "/").unwrap();
        let queue = state.check_passive_queue("/", "q", None, Some(&access));
        let exchange = state.check_passive_exchange("/", "amq.direct", Some(&access));
        queue.map(drop).and(exchange.map(drop))
    };
    for (configure, write, read) in [(".*", "", ""), ("", ".*", ""), ("", "", ".*")] {
        state.add_user("u", configure, write, read);
        assert_eq!(passive(&state), Ok(()));
    }
    state.add_user("u", "", "", "");
    assert_eq!(
        refusal_text(passive(&state)),
        "ACCESS_REFUSED - configure access to queue 'q' in vhost '/' refused for user 'u'"
    );
}

#[test]
fn topic_placeholders_are_escaped() {
    let mut state = state();
    state.add_exchange("t", "topic");
    state.add_queue("q");
    state.add_user("a.*", ".*", ".*", ".*");
    let expression = r"^{username}\.".to_owned();
    state
        .apply(Command::PutTopicPermission(TopicPermission {
            vhost: "/".into(),
            user: "a.*".into(),
            exchange: "t".into(),
            write: expression.clone(),
            read: expression,
        }))
        .unwrap();
    let access = state.access("a.*", "/").unwrap();
    assert!(access.has_topic_permissions());
    assert_eq!(access.check_topic(Right::Write, "t", "a.*.x"), Ok(()));
    assert_eq!(access.check_topic(Right::Write, "other", "abc.x"), Ok(()));
    assert_eq!(
        refusal_text(access.check_topic(Right::Write, "t", "abc.x")),
        "ACCESS_REFUSED - write access to topic 'abc.x' in exchange 't' in vhost '/' refused for \
         user 'a.*'"
    );
    assert_eq!(
        refusal_text(state.check_bind(&to_queue("t", "abc.x", "q"), None, Some(&access))),
        "ACCESS_REFUSED - read access to topic 'abc.x' in exchange 't' in vhost '/' refused for \
         user 'a.*'"
    );
}

#[test]
fn invalid_permission_pattern_is_refused() {
    let mut state = state();
    let permission = crate::objects::permission::Permission {
        vhost: "/".into(),
        user: "guest".into(),
        configure: "(".into(),
        write: String::new(),
        read: String::new(),
    };
    let refusal = state.expect_refusal(Command::PutPermission(permission));
    assert_eq!(refusal.kind, crate::refusal::RefusalKind::Invalid);
}

#[test]
fn indirect_routes_obey_topic_permissions() {
    for (write, is_restricted) in [(r"^own\.", true), (".*", false)] {
        let mut state = state();
        state.add_user("u", ".*", ".*", ".*");
        state.add_exchange("own", "fanout");
        state.add_exchange("events", "topic");
        for name in ["events", "declared-later"] {
            let (vhost, user, exchange) = ("/".into(), "u".into(), name.into());
            let (write, read) = (write.to_owned(), String::new());
            let permission = TopicPermission { vhost, user, exchange, write, read };
            state.apply(Command::PutTopicPermission(permission)).unwrap();
        }
        let access = state.access("u", "/").unwrap();
        let dead_letter = |exchange: &str, key: Option<&str>| {
            let mut arguments = table([("x-dead-letter-exchange", text(exchange))]);
            if let Some(key) = key {
                arguments.insert("x-dead-letter-routing-key".into(), text(key));
            }
            let declare = DeclareQueue { arguments, ..queue("q") };
            state.check_declare_queue(&declare, Some(&access)).map(drop)
        };
        let in_policy = |definition| {
            access.check_policy_targets(&state, &policy("p", "", 0, definition).definition)
        };
        let arguments = table([("alternate-exchange", text("events"))]);
        let alternate = DeclareExchange { arguments, ..exchange("x", "direct") };
        for (index, result) in [
            dead_letter("events", Some("payments.refund")),
            dead_letter("events", None),
            dead_letter("declared-later", None),
            state.check_declare_exchange(&alternate, Some(&access)).map(drop),
            state.check_bind(&to_exchange("own", "", "events"), None, Some(&access)).map(drop),
            in_policy(json!({"dead-letter-exchange": "events"})),
            in_policy(json!({"alternate-exchange": "events"})),
            in_policy(json!({"dead-letter-exchange": "events", "dead-letter-routing-key": "own."})),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(
                result.map_err(|refusal| refusal.code).err(),
                is_restricted.then_some(403),
                "{index}"
            );
        }
        assert_eq!(dead_letter("events", Some("own.failed")), Ok(()));
        assert_eq!(dead_letter("own", None), Ok(()));
        assert!(in_policy(json!({"dead-letter-routing-key": "own.failed"})).is_err());

        let by_administrator = to_exchange("own", "", "events");
        state.apply(Command::Bind(by_administrator.clone())).unwrap();
        assert!(state.check_bind(&by_administrator, None, Some(&access)).is_ok(), "it exists");
    }
}

fn with_own_topics(expression: &str, users: &[&str]) -> State {
    let mut state = state();
    for user in users {
        state.add_user(user, ".*", ".*", ".*");
        state.apply(Command::PutTopicPermission(own_topics(expression, user))).unwrap();
    }
    state
}

fn own_topics(expression: &str, user: &str) -> TopicPermission {
    let (write, read) = (expression.to_owned(), expression.to_owned());
    TopicPermission {
        vhost: "/".into(),
        user: user.into(),
        exchange: "amq.topic".into(),
        write,
        read,
    }
}

#[test]
fn keys_that_reach_a_longer_name_belong_to_that_user() {
    let state = with_own_topics(r"^d\.{username}", &["john", "john.doe", "john2"]);
    let john = state.access("john", "/").unwrap();
    for (right, key, is_allowed) in [
        (Right::Read, "d.john.#", false),
        (Right::Read, "d.john.*.x", false),
        (Right::Read, "d.john.doe.x", false),
        (Right::Read, "d.john2.#", false),
        (Right::Write, "d.john.doe.x", false),
        (Right::Write, "d.john.*", true),
        (Right::Read, "d.john.temperature.#", true),
        (Right::Read, "d.john.doer", true),
        (Right::Read, "d.john", true),
    ] {
        assert_eq!(john.check_topic(right, "amq.topic", key).is_ok(), is_allowed, "{key}");
    }
    let doe = state.access("john.doe", "/").unwrap();
    assert!(doe.check_topic(Right::Read, "amq.topic", "d.john.doe.#").is_ok());
    let client = john.for_client(Some("id".into()));
    assert!(client.check_topic(Right::Read, "amq.topic", "d.john.#").is_err());

    let state = with_own_topics(r"^(d\.{username}|inbox\.)", &["ann", "anna"]);
    assert!(
        state
            .access("ann", "/")
            .unwrap()
            .check_topic(Right::Write, "amq.topic", "inbox.anna")
            .is_ok()
    );
}

#[test]
fn new_permission_must_not_overlap_with_a_shorter_or_longer_name() {
    for (expression, existing, new, is_allowed) in [
        (r"^d\.{username}\.", "john", "john.doe", false),
        (r"^d\.{username}\.", "john.doe", "john", false),
        (r"^d\.{username}(\..*)?$", "john", "john.doe", false),
        (r"^d\.{username}($|\.)", "john", "john.doe", false),
        (r"^d\.{username}[/.]", "john", "john.doe", false),
        ("^{username}-.*", "a", "a-b", false),
        ("^{username}-.*", "a", "a.b", true),
        (r"^d\.{username}\.", "sensor1", "sensor10", true),
        (r"^d\.{username}\.", "a.b", "a.c", true),
        (r"^d\.{username}$", "john", "john.doe", true),
        (r"^shared\.", "john", "john.doe", true),
    ] {
        let state = with_own_topics(expression, &[existing]);
        let result = state.check_namesakes(&own_topics(expression, new));
        assert_eq!(result.is_ok(), is_allowed, "{expression} {new}");
    }
}

#[test]
fn policy_must_not_match_present_or_future_objects_of_others() {
    let mut state = state();
    state.add_user("team", "^team-", "", "^team-(?!secret)");
    state.add_user("word", r"^app\.[^.]+$", "", r"^app\.[^.]+$");
    state.add_user("all", ".*", ".*", ".*");
    state.apply(Command::DeclareQueue(queue("team-secret"))).unwrap();
    let (limit, redirect) = (json!({"max-length": 1}), json!({"dead-letter-exchange": "x"}));
    state.add_user("most", "^(?!billing-).*", "", "^(?!billing-).*");
    for (user, pattern, definition, is_allowed) in [
        ("team", "^team-a", &redirect, true),
        ("team", r"^team-(a|b)\..*$", &limit, true),
        ("team", "^team-", &limit, false),
        ("team", "team-a", &limit, false),
        ("team", "^team-a|^payroll$", &limit, false),
        ("team", "^(?=x)team-a|payroll", &limit, false),
        ("team", "(?i)^team-a", &limit, false),
        ("word", r"^app\.", &limit, false),
        ("word", r"^app\.[^.]+$", &limit, true),
        ("most", "^orders", &redirect, true),
        ("most", "^b", &limit, false),
        ("all", ".*", &limit, true),
        ("all", ".*", &redirect, true),
    ] {
        let (access, policy) =
            (state.access(user, "/").unwrap(), policy("p", pattern, 0, definition.clone()));
        let result = access.check_policy_scope(&state, &policy);
        assert_eq!(result.is_ok(), is_allowed, "{user} {pattern}");
    }
}

#[test]
fn policymaker_redirects_no_private_queue_of_others_and_no_other_exchange() {
    let mut state = state();
    let definition = json!({"dead-letter-exchange": "x", "dead-letter-routing-key": "mine"});
    let mut put = policy("p", ".*", 0, definition);
    put.owner = Some("team".into());
    state.apply(Command::PutPolicy(put)).unwrap();
    let both = (Some("x"), Some("mine"));
    for (name, user, is_exclusive, argument, expected) in [
        ("shared", "other", false, None, both),
        ("of-a-namesake", "team", true, None, (None, None)),
        ("replies", "other", true, None, (None, None)),
        ("mqtt-subscription-aqos1", "other", false, None, (None, None)),
        ("same-exchange", "other", false, Some("x"), both),
        ("other-exchange", "other", false, Some(""), (Some(""), None)),
    ] {
        let declare = if is_exclusive { crate::fixture::exclusive(name, 1) } else { queue(name) };
        let mut declare = DeclareQueue { user: user.into(), ..declare };
        if let Some(exchange) = argument {
            declare.arguments = table([("x-dead-letter-exchange", text(exchange))]);
        }
        let queue = state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap();
        let settings = state.effective_queue(&queue);
        let (exchange, key) = (settings.dead_letter_exchange, settings.dead_letter_routing_key);
        assert_eq!((exchange.as_deref(), key.as_deref()), expected, "{name}");
    }
}
