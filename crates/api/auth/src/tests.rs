use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use metadata::access::{Access, LoginRefusal, Right};
use metadata::boot::{self, DefaultUser};
use metadata::command::Command;
use metadata::state::State;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::client::{MAX_CONCURRENT_REQUESTS, MAX_REQUESTS_PER_USER, is_secure_url};
use crate::config::{AuthConfig, ChainEntry, HttpConfig, PasswordHashing};
use crate::password::{hash_blocking, is_valid_argon2};
use crate::{Authenticator, Login, Principal, Secret};

const INTERNAL: Secret<'static> = Secret::Password(b"internal");
const EXTERNAL: Secret<'static> = Secret::Password(b"external");

/// A state with the administrator `guest`, whose password is `internal`.
fn state(hashing: PasswordHashing) -> State {
    let (hashing_algorithm, password_hash) = hash_blocking(hashing, b"internal");
    let tags = vec!["administrator".to_owned()];
    let mut state = State::new();
    for command in boot::commands(
        "/",
        DefaultUser { name: "guest".into(), password_hash, hashing_algorithm, tags },
    ) {
        state.apply(command).unwrap();
    }
    state
}

/// Creates a chain whose HTTP backend accepts the password `external` and the name `allowed`.
/// For a user named `status-N`, it responds with status N.
async fn chain(entries: &[&str]) -> Authenticator {
    Authenticator::new(config(entries, mpsc::channel(1).0).await).unwrap()
}

/// The settings of [`chain`]. Requests for the user `slow` get no response; their streams go to
/// `stalled`. The user `anyone` may log in with any password.
pub(crate) async fn config(entries: &[&str], stalled: mpsc::Sender<TcpStream>) -> AuthConfig {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut head) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            if head.contains("username=slow") {
                stalled.send(stream.into_inner()).await.unwrap();
                continue;
            }
            let status =
                head.split_once("name=status-").map_or("200", |(_, rest)| rest.split_at(3).0);
            let is_allowed = ["password=external", "username=anyone", "/vhost?", "name=allowed"]
                .into_iter()
                .any(|text| head.contains(text));
            let body = if is_allowed { "allow management" } else { "deny" };
            let response = format!("HTTP/1.1 {status} Status\r\nconnection: close\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let http = HttpConfig {
        use_post: false,
        user_path: format!("{url}/user"),
        vhost_path: Some(format!("{url}/vhost")),
        resource_path: Some(format!("{url}/resource")),
        topic_path: None,
        timeout: Duration::from_secs(30),
        ca: None,
        cache_ttl: Duration::ZERO,
    };
    let chain = entries.iter().map(|entry| ChainEntry::parse(entry).unwrap()).collect();
    AuthConfig { chain, http: Some(http), ..AuthConfig::default() }
}

pub(crate) fn login<'a>(user: &'a str, secret: Secret<'a>) -> Login<'a> {
    let address = Ipv4Addr::LOCALHOST.into();
    Login {
        user,
        secret,
        address,
        from_loopback: false,
        loopback_users: &[],
        client_id: None,
        vhost: None,
        is_established: false,
    }
}

async fn may_read(principal: &Principal, state: &State, queue: &str) -> bool {
    let access = principal.access(state, "/").await.unwrap();
    principal
        .authorize(&access, |access| access.check_queue(state, Right::Read, queue))
        .await
        .is_ok()
}

#[tokio::test]
async fn external_user_shares_nothing_with_an_internal_user_of_the_same_name() {
    let (chain, mut state) = (chain(&["internal", "http"]).await, state(PasswordHashing::Sha256));
    let internal = chain.authenticate(&state, login("guest", INTERNAL)).await.unwrap();
    let external = chain.authenticate(&state, login("guest", EXTERNAL)).await.unwrap();
    assert!(internal.is_administrator() && may_read(&internal, &state, "other").await);
    assert_eq!(external.tags, ["management"]);
    assert!(may_read(&external, &state, "allowed").await);
    assert!(!may_read(&external, &state, "other").await);

    assert!(internal.is_own_name(&state, "guest") && !external.is_own_name(&state, "guest"));
    assert_eq!((internal.user_backend(), external.user_backend()), (None, Some("http")));

    let mut access = external.access(&state, "/").await.unwrap();
    access.refresh(&state);
    assert!(access.check_queue(&state, Right::Read, "other").is_err());
    state.apply(Command::DeleteUser { name: "guest".into() }).unwrap();
    assert!(internal.refreshed(&state).is_none());
    assert!(external.is_own_name(&state, "guest") && !external.is_own_name(&state, "other"));
    assert!(may_read(&external.refreshed(&state).unwrap(), &state, "allowed").await);
}

#[tokio::test]
async fn running_work_ends_on_a_denial_but_not_on_an_outage() {
    let (chain, state) = (chain(&["http"]).await, state(PasswordHashing::Sha256));
    let user = chain.authenticate(&state, login("app", EXTERNAL)).await.unwrap();
    let access = user.access(&state, "/").await.unwrap();
    for (queue, may_start, may_continue) in
        [("allowed", true, true), ("other", false, false), ("status-503", false, true)]
    {
        let check = |access: &Access| access.check_queue(&state, Right::Read, queue);
        assert_eq!(user.authorize(&access, check).await.is_ok(), may_start, "{queue}");
        assert_eq!(user.reauthorize(&access, check).await.is_ok(), may_continue, "{queue}");
    }
}

#[tokio::test]
async fn mixed_entry_takes_the_permissions_of_the_internal_user() {
    let (chain, state) = (chain(&["http+internal"]).await, state(PasswordHashing::Sha256));
    let user = chain.authenticate(&state, login("guest", EXTERNAL)).await.unwrap();
    assert!(user.is_administrator() && !user.is_internal());
    assert_eq!(user.user_backend(), None);
    assert!(may_read(&user, &state, "other").await);
    for (user, secret) in [("guest", INTERNAL), ("guest", Secret::Session), ("nobody", EXTERNAL)] {
        assert!(chain.authenticate(&state, login(user, secret)).await.is_err());
    }
}

#[tokio::test]
async fn loopback_users_apply_to_every_backend() {
    let (chain, state) = (chain(&["internal", "http"]).await, state(PasswordHashing::Sha256));
    let loopback_users = ["guest".to_owned()];
    for secret in [INTERNAL, EXTERNAL, Secret::Preauthenticated, Secret::Session] {
        let remote = Login { loopback_users: &loopback_users, ..login("guest", secret) };
        let refusal = chain.authenticate(&state, remote).await.unwrap_err();
        assert_eq!(refusal, LoginRefusal::LoopbackOnly);
        assert!(chain.authenticate(&state, Login { from_loopback: true, ..remote }).await.is_ok());
    }
}

#[tokio::test]
async fn unrestricted_principal_needs_no_internal_user() {
    let principal = Principal::unrestricted("operator");
    assert!(principal.is_administrator());
    assert!(may_read(&principal, &state(PasswordHashing::Sha256), "any").await);
}

#[tokio::test]
async fn argon2_accepts_only_the_right_user_and_password() {
    let (chain, state) = (Authenticator::default(), state(PasswordHashing::Argon2));
    for _ in 0..2 {
        assert!(chain.authenticate(&state, login("guest", INTERNAL)).await.is_ok());
    }
    for (user, secret) in [("guest", EXTERNAL), ("nobody", INTERNAL)] {
        assert!(chain.authenticate(&state, login(user, secret)).await.is_err());
    }
}

#[tokio::test]
async fn only_refused_logins_wait_for_a_dummy_argon2_hash() {
    let (chain, state) = (chain(&["internal", "http"]).await, state(PasswordHashing::Argon2));
    let _busy = (chain.passwords().permit().await, chain.passwords().permit().await);
    let accepted = chain.authenticate(&state, login("app", EXTERNAL));
    assert!(timeout(Duration::from_secs(5), accepted).await.unwrap().is_ok());
    // The HTTP backend refuses so long a name without a request, so only the hash can block.
    let name = "x".repeat(256);
    let refused = chain.authenticate(&state, login(&name, EXTERNAL));
    assert!(timeout(Duration::ZERO, refused).await.is_err());
}

#[tokio::test]
async fn stalled_logins_delay_neither_another_user_nor_permission_checks() {
    let (sender, mut stalled) = mpsc::channel(1);
    let chain = Arc::new(Authenticator::new(config(&["http"], sender).await).unwrap());
    let state = Arc::new(state(PasswordHashing::Sha256));
    let user = chain.authenticate(&state, login("app", EXTERNAL)).await.unwrap();
    let access = user.access(&state, "/").await.unwrap();
    let mut streams = Vec::new();
    for name in ["slow", "slow2"] {
        let other = chain.authenticate(&state, login("app", EXTERNAL));
        assert!(timeout(Duration::from_secs(10), other).await.unwrap().is_ok(), "before {name}");
        for _ in 0..MAX_CONCURRENT_REQUESTS {
            let (chain, state) = (Arc::clone(&chain), Arc::clone(&state));
            tokio::spawn(async move { chain.authenticate(&state, login(name, EXTERNAL)).await });
        }
        for _ in 0..MAX_REQUESTS_PER_USER {
            streams.push(stalled.recv().await.unwrap());
        }
    }
    let again =
        chain.authenticate(&state, Login { is_established: true, ..login("app", EXTERNAL) });
    let again = timeout(Duration::from_secs(10), again).await.unwrap().unwrap();
    assert!(timeout(Duration::from_secs(10), again.access(&state, "/")).await.unwrap().is_ok());
    let check =
        user.authorize(&access, |access| access.check_queue(&state, Right::Read, "allowed"));
    assert!(timeout(Duration::from_secs(10), check).await.unwrap().is_ok());
    drop(streams);
}

#[tokio::test]
async fn status_401_and_403_are_denials_and_others_above_201_are_outages() {
    let (chain, state) = (chain(&["internal", "http"]).await, state(PasswordHashing::Sha256));
    assert!(chain.authenticate(&state, login("status-201", EXTERNAL)).await.is_ok());
    for (user, expected) in [
        ("status-202", LoginRefusal::Unavailable),
        ("status-401", LoginRefusal::WrongPassword),
        ("status-403", LoginRefusal::WrongPassword),
        ("status-500", LoginRefusal::Unavailable),
    ] {
        assert_eq!(chain.authenticate(&state, login(user, EXTERNAL)).await.unwrap_err(), expected);
    }
}

#[tokio::test]
async fn unavailable_backend_does_not_hide_a_denial() {
    // The HTTP backend is not configured, and therefore unavailable.
    let chain = ["internal", "http"].map(|entry| ChainEntry::parse(entry).unwrap()).to_vec();
    let chain = Authenticator::new(AuthConfig { chain, ..AuthConfig::default() }).unwrap();
    let state = state(PasswordHashing::Sha256);
    for (user, expected) in
        [("guest", LoginRefusal::Undecided), ("nobody", LoginRefusal::Unavailable)]
    {
        assert_eq!(chain.authenticate(&state, login(user, EXTERNAL)).await.unwrap_err(), expected);
    }
}

#[test]
fn argon2_cost_is_bounded() {
    let hash = |cost: &str| format!("$argon2id$v=19${cost}$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAA");
    assert!(is_valid_argon2(&hash("m=65536,t=3,p=4")));
    for cost in ["m=65537,t=3,p=4", "m=8,t=11,p=1", "m=4096,t=1,p=17", "m=8,t=1,p=1,m=4000000"] {
        assert!(!is_valid_argon2(&hash(cost)), "{cost}");
    }
}

#[test]
fn oauth2_authorises_only_its_own_logins() {
    assert!(ChainEntry::parse("oauth2+internal").is_some());
    assert!(ChainEntry::parse("internal+oauth2").is_none());
}

#[test]
fn plain_http_is_secure_only_on_loopback() {
    for url in ["https://a.example/x", "http://localhost:1", "http://127.0.0.1", "http://[::1]:1"] {
        assert!(is_secure_url(url), "{url}");
    }
    for url in ["http://a.example", "http://localhost.example", "http://localhost@a.example", "x"] {
        assert!(!is_secure_url(url), "{url}");
    }
}

#[tokio::test]
async fn the_default_password_works_only_over_loopback_and_only_for_the_first_user() {
    let (hashing_algorithm, password_hash) = hash_blocking(PasswordHashing::Sha256, b"guest");
    let user =
        DefaultUser { name: "admin".into(), password_hash, hashing_algorithm, tags: Vec::new() };
    let mut state = State::new();
    state.apply(boot::commands("/", user).remove(0)).unwrap();
    let first = state.user("admin").unwrap().as_ref().clone();
    let second = metadata::objects::user::User { name: "other".into(), ..first };
    state.apply(Command::PutUser(second)).unwrap();
    let config = AuthConfig { is_password_implicit: true, ..AuthConfig::default() };
    let chain = Authenticator::new(config).unwrap();
    let remote = login("admin", Secret::Password(b"guest"));
    assert_eq!(
        chain.authenticate(&state, remote).await.unwrap_err(),
        LoginRefusal::DefaultPassword
    );
    for login in [Login { from_loopback: true, ..remote }, Login { user: "other", ..remote }] {
        assert!(chain.authenticate(&state, login).await.is_ok());
    }
}
