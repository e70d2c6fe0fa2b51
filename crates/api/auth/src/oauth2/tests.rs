use std::collections::BTreeMap;

use metadata::access::{ExternalPermissions as _, Resource, Right};
use metadata::state::State;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::tests::login;
use crate::{Authenticator, Secret};

const NOW_MS: u64 = 1_000_000;

struct Issuer {
    private: Ed25519KeyPair,
    public: Vec<u8>,
    config: OAuth2Config,
}

fn token<S: AsRef<[u8]>>(algorithm: &str, claims: &Value, sign: impl Fn(&[u8]) -> S) -> String {
    let parts = [&json!({"typ": "JWT", "alg": algorithm}), claims];
    let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(sign(message.as_bytes())))
}

impl Issuer {
    fn new() -> Self {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new()).unwrap();
        let pair = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap();
        let config = OAuth2Config {
            resource_server_id: "mq".into(),
            issuer: Some("https://issuer.example".into()),
            scope_prefix: "mq.".into(),
            additional_scope_claims: vec!["realm.roles".into()],
            preferred_username_claims: vec!["email".into()],
            verify_aud: true,
            algorithms: vec!["EdDSA".into()],
            ..OAuth2Config::default()
        };
        let public = pair.public_key().as_ref().to_vec();
        Self { private: pair, public, config }
    }

    /// Signs valid claims with `changes` applied. A null value removes a claim.
    fn sign(&self, changes: &Value) -> String {
        let valid = json!({"iss": "https://issuer.example", "aud": "mq", "exp": 1001, "sub": "s"});
        let mut claims = valid.as_object().unwrap().clone();
        claims.extend(changes.as_object().unwrap().clone());
        claims.retain(|_, value| !value.is_null());
        token("EdDSA", &claims.into(), |message| self.private.sign(message))
    }

    fn jwk(&self) -> Value {
        json!({"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(&self.public)})
    }

    /// Creates the chain `["oauth2+internal", "http"]`, whose key requests get `status`.
    async fn chain(&self, status: u16) -> Authenticator {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let jwks_uri = Some(format!("http://{}/keys", listener.local_addr().unwrap()));
        let keys = json!({"keys": [self.jwk()]});
        let response = format!("HTTP/1.1 {status} Status\r\nconnection: close\r\n\r\n{keys}");
        tokio::spawn(async move {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            while stream.read_line(&mut String::new()).await.unwrap() > 2 {}
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        let mut config =
            crate::tests::config(&["oauth2+internal", "http"], mpsc::channel(1).0).await;
        config.oauth2 = Some(OAuth2Config { jwks_uri, ..self.config.clone() });
        Authenticator::new(config).unwrap()
    }

    fn verify(&self, token: &str) -> Result<Token, &'static str> {
        let header = parse_header(&self.config, token)?;
        let claims = verify_signature(token, header.alg, &[Key::parse(&self.jwk()).unwrap()])?;
        validate(&self.config, token, &claims, NOW_MS)
    }
}

#[test]
fn claims_supply_the_user_and_the_scopes() {
    let issuer = Issuer::new();
    assert_eq!(issuer.verify(&issuer.sign(&json!({}))).unwrap().user, "s");
    let claims = json!({
        "aud": ["other", "mq"], "email": "a@example", "nbf": 1000,
        "scope": "openid mq.tag:management other.tag:administrator tag:policymaker",
        "realm": {"roles": ["mq.tag:monitoring"]},
    });
    let token = issuer.verify(&issuer.sign(&claims)).unwrap();
    assert_eq!((token.user.as_str(), token.expires_at_ms), ("a@example", 1_001_000));
    assert_eq!(token.scopes.tags, ["monitoring", "management"]);
}

#[test]
fn scopes_are_found_in_lists_of_objects_and_under_the_resource_server_id() {
    let issuer = Issuer::new();
    let tag = "mq.tag:monitoring";
    for claims in [
        json!({"authorization": {"permissions": [{"rsname": "a"}, {"scopes": [tag]}]}}),
        json!({"realm": [7, {"roles": tag}]}),
        json!({"realm": {"roles": {"mq": ["tag:monitoring"], "other": ["tag:administrator"]}}}),
    ] {
        let token = issuer.verify(&issuer.sign(&claims)).unwrap();
        assert_eq!(token.scopes.tags, ["monitoring"], "{claims}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_of_the_clock_never_extends_a_token() {
    let issuer = Issuer::new();
    let token = issuer.verify(&issuer.sign(&json!({}))).unwrap();
    tokio::time::advance(Duration::from_millis(400)).await;
    let remaining =
        [0, NOW_MS + 400, NOW_MS + 900].map(|now_ms| token.remaining(now_ms).as_millis());
    assert_eq!(remaining, [600, 600, 100]);
}

#[test]
fn invalid_claims_are_refused() {
    let issuer = Issuer::new();
    for changes in [
        json!({"exp": 1000}),
        json!({"exp": null}),
        json!({"exp": "2000"}),
        json!({"nbf": 1100}),
        json!({"nbf": "1100"}),
        json!({"aud": "other"}),
        json!({"aud": null}),
        json!({"iss": "https://issuer.example.org"}),
        json!({"iss": null}),
        json!({"sub": null}),
    ] {
        assert!(issuer.verify(&issuer.sign(&changes)).is_err(), "{changes}");
    }
}

#[test]
fn forged_signatures_are_refused() {
    let mut issuer = Issuer::new();
    assert!(issuer.verify(&Issuer::new().sign(&json!({}))).is_err());

    let valid = issuer.sign(&json!({}));
    let payload = valid.split('.').nth(1).unwrap();
    let unsigned = format!("{}.{payload}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#));
    assert!(issuer.verify(&unsigned).is_err());

    // The public key must not serve as an HMAC secret, whatever the configuration says.
    issuer.config.algorithms.push("HS256".into());
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).unwrap()).unwrap();
    let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &issuer.public);
    let confused = token("HS256", &claims, |message| ring::hmac::sign(&secret, message));
    assert!(issuer.verify(&confused).is_err());
    assert!(Key::parse(&json!({"kty": "oct", "k": "c2VjcmV0"})).is_none());
}

#[test]
fn critical_header_parameters_are_refused() {
    let issuer = Issuer::new();
    let valid = issuer.sign(&json!({}));
    let payload = valid.split('.').nth(1).unwrap();
    for (header, is_accepted) in [
        (r#"{"alg":"EdDSA","x":1}"#, true),
        (r#"{"alg":"EdDSA","x":1,"crit":["x"]}"#, false),
        (r#"{"alg":"EdDSA","crit":[]}"#, false),
    ] {
        let message = format!("{}.{payload}", URL_SAFE_NO_PAD.encode(header));
        let signature = URL_SAFE_NO_PAD.encode(issuer.private.sign(message.as_bytes()));
        assert_eq!(
            issuer.verify(&format!("{message}.{signature}")).is_ok(),
            is_accepted,
            "{header}"
        );
    }
}

#[tokio::test]
async fn tokens_of_the_issuer_do_not_reach_the_http_backend() {
    let (issuer, state) = (Issuer::new(), State::new());
    let unexpired = json!({"exp": 100_000_000_000_u64});
    for (keys_status, password, is_forwarded) in [
        (200, issuer.sign(&json!({"exp": 1})), false),
        // Valid, but the internal user does not exist.
        (200, issuer.sign(&unexpired), false),
        (500, issuer.sign(&unexpired), false),
        (200, Issuer::new().sign(&unexpired), true),
        (500, "password.with.dots".to_owned(), true),
    ] {
        let chain = issuer.chain(keys_status).await;
        let attempt = login("anyone", Secret::Password(password.as_bytes()));
        let result = chain.authenticate(&state, attempt).await;
        assert_eq!(result.is_ok(), is_forwarded, "{keys_status}, {password}");
    }
}

fn parse_scope(scope: &str) -> Scopes {
    Scopes::parse([scope].into_iter(), BTreeMap::from([("sub".to_owned(), "a*".to_owned())]))
}

#[test]
fn scope_patterns_match_whole_names() {
    for (scope, vhost, name, expected) in [
        ("read:*/*", "/", "q", true),
        ("write:*/*", "/", "q", false),
        ("read:%2F/q", "/", "q", true),
        ("read:%2F/q", "/", "q2", false),
        ("read:%2F/q", "v", "q", false),
        ("read:*/a*b*c", "/", "a-b-c", true),
        ("read:*/a*b*c", "/", "a-c", false),
        ("read:*/ab*ba", "/", "aba", false),
        ("read:*/%2A", "/", "q", false),
        ("read:*/%2A", "/", "*", true),
        ("read:*/{vhost}-{sub}", "v", "v-a*", true),
        ("read:*/{vhost}-{sub}", "v", "v-ab", false),
        ("read:*/{unknown}*", "v", "q", false),
        ("read:*", "/", "q", false),
        ("read:*/*/*/*", "/", "q", false),
    ] {
        let is_allowed = parse_scope(scope).allows(vhost, Right::Read, Resource::Queue(name));
        assert_eq!(is_allowed, expected, "{scope} for {name} in {vhost}");
    }
    assert!(parse_scope("write:v/x").allows_vhost("v"));
    assert!(!parse_scope("write:v/x").allows_vhost("w"));
    assert!(!parse_scope("tag:administrator").allows_vhost("v"));
}

#[test]
fn routing_key_patterns_apply_to_topics_only() {
    let scopes = parse_scope("write:*/x/eu.*");
    let topic = |routing_key| Resource::Topic { exchange: "x", routing_key };
    assert!(scopes.allows("/", Right::Write, Resource::Exchange("x")));
    assert!(scopes.allows("/", Right::Write, topic("eu.orders")));
    assert!(!scopes.allows("/", Right::Write, topic("us.orders")));
    assert!(parse_scope("write:*/x").allows("/", Right::Write, topic("us.orders")));
}

#[test]
fn a_claim_does_not_become_a_wildcard_in_a_binding_key() {
    for (subject, expected) in [("a", true), ("*", false), ("#", false)] {
        let variables = [("sub".to_owned(), subject.to_owned())].into();
        let scopes = Scopes::parse(["read:*/x/d.{sub}.*"].into_iter(), variables);
        let topic = Resource::Topic { exchange: "x", routing_key: &format!("d.{subject}.#") };
        assert_eq!(scopes.allows("/", Right::Read, topic), expected, "{subject}");
    }
}

#[test]
fn a_claim_is_one_level_of_an_mqtt_topic() {
    for (subject, routing_key, expected) in [
        ("a", "d.a.b/c", true),
        ("a", "d.a/b.c", false),
        ("a.b", "d.a/b.c", true),
        ("a.b", "d.a.b.c", false),
    ] {
        let variables = [("sub".to_owned(), subject.to_owned())].into();
        let scopes = Scopes::parse(["write:*/x/d.{sub}.*"].into_iter(), variables);
        let resource = Resource::MqttTopic { exchange: "x", routing_key };
        assert_eq!(scopes.allows("/", Right::Write, resource), expected, "{subject} {routing_key}");
    }
}

/// OpenSSL has signed the tokens in the file, one for each algorithm.
#[test]
fn every_algorithm_verifies_only_its_own_signatures() {
    let samples: Value = serde_json::from_str(include_str!("signed.json")).unwrap();
    let tokens = samples["tokens"].as_array().unwrap();
    let keys: Vec<Key> =
        samples["keys"].as_array().unwrap().iter().map(|jwk| Key::parse(jwk).unwrap()).collect();
    assert_eq!(tokens.len(), 8);
    for token in tokens.iter().map(|token| token.as_str().unwrap()) {
        let algorithm = jsonwebtoken::decode_header(token).unwrap().alg;
        let verifying =
            keys.chunks(1).filter(|key| verify_signature(token, algorithm, key).is_ok());
        assert_eq!(verifying.count(), 1, "{algorithm:?}");
        let forged = token.replace(".e30.", &format!(".{}.", URL_SAFE_NO_PAD.encode("{ }")));
        assert!(verify_signature(&forged, algorithm, &keys).is_err(), "{algorithm:?}");
    }
}
