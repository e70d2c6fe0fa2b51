//! Conversions from RabbitMQ's value formats, including values that depend on several keys.

#![expect(clippy::unnecessary_wraps, reason = "all conversions have the signature of a rule")]

use std::collections::BTreeSet;

use metadata::placement::Locator;
use model::address::short_node_name;
use runtime::sockets::tls::CIPHER_NAMES;

use super::{Input, SHARED_TLS, discovery};
use crate::sources::parse_inline_value;
use crate::value::{DisplaySize, Kind, RawValue};

/// A converted value, or a description of the problem.
pub(super) type Converted<T = RawValue> = Result<T, String>;
pub(super) type Entries = Vec<(&'static str, RawValue)>;

/// The longest `consumer_timeout`, in milliseconds. `rabbitmq.conf` has no value for "never", so
/// configurations use a year or more instead.
const MAX_CONSUMER_TIMEOUT: u128 = 365 * 24 * 3_600_000;

/// The longest `mqtt.max_session_expiry`, in seconds.
const MAX_SESSION_EXPIRY: u64 = 10 * 365 * 24 * 3600;

/// In milliseconds.
const DAY: i64 = 24 * 3_600_000;

pub(super) fn to_list(items: impl IntoIterator<Item = impl Into<RawValue>>) -> RawValue {
    RawValue::List(items.into_iter().map(Into::into).collect())
}

/// Returns the values of the keys that differ from the input's only in their last component.
fn siblings<'a>(input: &Input<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
    let parent = input.name.rsplit_once('.').map_or("", |(parent, _)| parent);
    input.children(parent).into_iter().map(|(_, value)| value)
}

/// Collects `key.1`, `key.2` and so on.
pub(super) fn list(input: &Input<'_>) -> Converted {
    Ok(to_list(siblings(input)))
}

/// Converts a list that is given as one value, which in RabbitMQ can only be `none`.
pub(super) fn list_or_none(input: &Input<'_>) -> Converted {
    Ok(parse_inline_value(if input.value == "none" { "" } else { input.value }.to_owned()))
}

pub(super) fn limit(input: &Input<'_>) -> Converted {
    Ok(if input.value == "infinity" { "unlimited" } else { input.value }.into())
}

pub(super) fn queue_type(input: &Input<'_>) -> Converted {
    let name = if input.value == "undefined" { "classic" } else { input.value };
    let module = name.strip_prefix("rabbit_").and_then(|name| name.strip_suffix("_queue"));
    Ok(module.unwrap_or(name).into())
}

pub(super) fn locator(input: &Input<'_>) -> Converted {
    let is_balanced = Locator::parse(input.value) == Some(Locator::Balanced);
    Ok(if is_balanced { "balanced" } else { input.value }.into())
}

pub(super) fn channel_max(input: &Input<'_>) -> Converted {
    Ok(if input.value == "0" { "65535" } else { input.value }.into())
}

pub(super) fn consumer_timeout(input: &Input<'_>) -> Converted {
    let is_never = input.value.parse().is_ok_and(|millis: u128| millis > MAX_CONSUMER_TIMEOUT)
        || ["undefined", "infinity", "false"].contains(&input.value);
    Ok(if is_never { "none" } else { input.value }.into())
}

/// Converts seconds, or the milliseconds of the older key `mqtt.subscription_ttl`.
pub(super) fn session_expiry(input: &Input<'_>) -> Converted {
    let per_second = if input.name == "mqtt.subscription_ttl" { 1000 } else { 1 };
    match input.value.parse().map(|count: u64| count.div_ceil(per_second).max(1)) {
        Ok(seconds @ ..=MAX_SESSION_EXPIRY) => Ok(format!("{seconds}s").into()),
        Err(_) if !["infinity", "undefined"].contains(&input.value) => Ok(input.value.into()),
        _ => Ok("none".into()),
    }
}

/// Formats `ADDRESS:PORT`. Without an address, the listener accepts all IPv4 clients.
pub(super) fn join_address(ip: Option<&str>, port: &str) -> String {
    match ip.unwrap_or("0.0.0.0") {
        ip if ip.contains(':') && !ip.starts_with('[') => format!("[{ip}]:{port}"),
        ip => format!("{ip}:{port}"),
    }
}

/// Converts `[ADDRESS:]PORT`, in which an IPv6 address needs no brackets.
fn parse_address(text: &str) -> String {
    let (ip, port) = text.rsplit_once(':').map_or((None, text), |(ip, port)| (Some(ip), port));
    join_address(ip, port)
}

/// Collects `PREFIX.NAME = [ADDRESS:]PORT`. `PREFIX = none` disables the listener.
pub(super) fn listeners(input: &Input<'_>, prefix: &str) -> Converted {
    match input.get(prefix) {
        Some("none") => return Ok("none".into()),
        Some(_) => return Err(format!("{prefix} must be \"none\"; use {prefix}.1 for an address")),
        None => {}
    }
    let mut addresses = Vec::new();
    for (_, value) in input.children(prefix) {
        let address = parse_address(value);
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(to_list(addresses))
}

/// Returns the address of the listener below `prefix`, or `None` if no key configures it.
fn http_listener(input: &Input<'_>, prefix: &str, default_port: &str) -> Option<String> {
    let option = |name: &str| input.get(&format!("{prefix}.{name}"));
    let address = join_address(option("ip"), option("port").unwrap_or(default_port));
    (!input.children(prefix).is_empty()).then_some(address)
}

/// Converts the keys `listener`, `ip` and `port` below `prefix`.
pub(super) fn web_listener(input: &Input<'_>, prefix: &str, default_port: &str) -> Converted {
    let option = |name: &str| input.get(&format!("{prefix}.{name}"));
    let address = match option("listener") {
        Some("none") => return Ok("none".into()),
        Some(address) => parse_address(address),
        None => join_address(option("ip"), option("port").unwrap_or(default_port)),
    };
    // Leaving `verify` out also selects a mode, so comparing the given options is not enough.
    let verify = |group: &str| tls_verify(&Input { group, ..*input }).ok();
    let mut groups = vec!["ssl_options", "web_mqtt.ssl", "web_stomp.ssl"];
    groups.retain(|group| !input.is_disabled(group) && !input.children(group).is_empty());
    if groups.contains(&prefix)
        && let Some(other) = groups.iter().find(|group| verify(group) != verify(prefix))
    {
        return Err(format!("{prefix} and {other} verify clients differently; {SHARED_TLS}"));
    }
    Ok(address.into())
}

/// `web_stomp.port` is an older name of `web_stomp.tcp.port`.
pub(super) fn web_stomp_listener(input: &Input<'_>) -> Converted {
    web_listener(input, "web_stomp.tcp", input.get("web_stomp.port").unwrap_or("15674"))
}

fn listener_pair(keys: [&'static str; 2], addresses: [Option<String>; 2]) -> Entries {
    let addresses = addresses.map(|address| address.unwrap_or_else(|| "none".to_owned()).into());
    keys.into_iter().zip(addresses).collect()
}

/// As in RabbitMQ, configuring only the TLS listener disables the plain one.
pub(super) fn management_listeners(input: &Input<'_>) -> Converted<Entries> {
    let plain = http_listener(input, "management.tcp", "15672");
    let tls = http_listener(input, "management.ssl", "15671");
    let legacy = http_listener(input, "management.listener", "15672");
    let addresses = match (plain, tls) {
        (None, None) if input.get("management.listener.ssl") == Some("true") => [None, legacy],
        (None, None) => [legacy, None],
        (plain, tls) => [plain, tls],
    };
    Ok(listener_pair(["listeners.http", "listeners.https"], addresses))
}

pub(super) fn metrics_listeners(input: &Input<'_>) -> Converted<Entries> {
    let plain = match input.get("prometheus.tcp.listener") {
        Some("none") => None,
        Some(address) => Some(parse_address(address)),
        None => Some(join_address(
            input.get("prometheus.tcp.ip"),
            input.get("prometheus.tcp.port").unwrap_or("15692"),
        )),
    };
    let tls = http_listener(input, "prometheus.ssl", "15691");
    Ok(listener_pair(["listeners.metrics", "listeners.metrics_tls"], [plain, tls]))
}

/// A certificate enables its listener even if no port is given.
pub(super) fn management_certificate(input: &Input<'_>) -> Converted<Entries> {
    let certificate = ("management.tls.certificate", input.value.into());
    Ok([certificate].into_iter().chain(management_listeners(input)?).collect())
}

pub(super) fn metrics_certificate(input: &Input<'_>) -> Converted<Entries> {
    let certificate = ("metrics.tls.certificate", input.value.into());
    Ok([certificate].into_iter().chain(metrics_listeners(input)?).collect())
}

/// A service that was written for RabbitMQ's default may accept no other method.
pub(super) fn http_user_path(input: &Input<'_>) -> Converted<Entries> {
    let method = input.get("auth_http.http_method").or(input.get("auth.http.method"));
    let default = method.is_none().then(|| ("auth.http.method", "get".into()));
    Ok([("auth.http.user_path", input.value.into())].into_iter().chain(default).collect())
}

pub(super) fn proxy_protocol(input: &Input<'_>) -> Converted {
    parse_flag(input.value)?;
    let mut listeners = Vec::new();
    for name in ["amqp", "mqtt", "web_mqtt", "stomp", "web_stomp"] {
        let key = format!("{name}.proxy_protocol");
        if input.get(key.trim_start_matches("amqp.")) == Some("true") && !input.is_disabled(&key) {
            listeners.extend([name.to_owned(), format!("{name}s")]);
        }
    }
    Ok(to_list(listeners))
}

fn parse_flag(value: &str) -> Converted<bool> {
    value.parse().map_err(|_| format!("{value:?} is not true or false"))
}

pub(super) fn verifies_clients(input: &Input<'_>) -> bool {
    input.get(&format!("{}.verify", input.group)).is_some_and(|mode| mode != "verify_none")
}

pub(super) fn tls_verify(input: &Input<'_>) -> Converted {
    let option = |name: &str| input.get(&format!("{}.{name}", input.group));
    let is_required = option("fail_if_no_peer_cert").map_or(Ok(true), parse_flag)?;
    match option("verify") {
        None | Some("verify_none") => Ok("none".into()),
        Some("verify_peer") => Ok(if is_required { "required" } else { "optional" }.into()),
        Some(other) => Err(format!("{other:?} is not verify_peer or verify_none")),
    }
}

/// Drops TLS 1.0 and 1.1, which only makes the listener stricter.
pub(super) fn tls_versions(input: &Input<'_>) -> Converted {
    let versions: Vec<&str> = siblings(input)
        .filter(|version| !["tlsv1", "tlsv1.1"].contains(version))
        .map(|version| version.trim_start_matches("tlsv"))
        .collect();
    if versions.is_empty() {
        return Err("only tlsv1.2 and tlsv1.3 are supported".to_owned());
    }
    Ok(to_list(versions))
}

/// Skips unsupported suites. That is safe, because it only shortens the list.
pub(super) fn tls_ciphers(input: &Input<'_>) -> Converted {
    let names: Vec<&str> = siblings(input).filter(|name| CIPHER_NAMES.contains(name)).collect();
    if names.is_empty() {
        return Err(format!(
            "no listed suite is supported; add one of {}",
            CIPHER_NAMES.join(", ")
        ));
    }
    Ok(to_list(names))
}

/// In RabbitMQ, setting `overwrite` to either value enables the interceptor.
pub(super) fn interception(input: &Input<'_>) -> Converted {
    match input.value {
        "true" => Ok("overwrite".into()),
        "false" => Ok("if_missing".into()),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Parses a size. Units with an `i` are powers of 1024, and the others powers of 1000.
fn parse_size(text: &str) -> Converted<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = text.strip_prefix(number).unwrap_or_default().to_ascii_lowercase();
    let base: u64 = if unit.contains('i') { 1024 } else { 1000 };
    let exponent = match unit.trim_end_matches('b').trim_end_matches('i') {
        "" => Some(0),
        "k" => Some(1),
        "m" => Some(2),
        "g" => Some(3),
        "t" => Some(4),
        _ => None,
    };
    let bytes = || number.trim().parse::<u64>().ok()?.checked_mul(base.pow(exponent?));
    bytes().ok_or_else(|| format!("{text:?} is not a size such as 512MB or 2Gi"))
}

/// Parses a duration such as `1w` or `1h30m` into milliseconds.
fn parse_duration(mut text: &str) -> Option<i64> {
    let units =
        [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", DAY), ("w", 7 * DAY)];
    let mut total: i64 = 0;
    while !text.is_empty() {
        let (number, rest) = text.split_at_checked(text.find(char::is_alphabetic)?)?;
        let (unit, factor) = units.into_iter().find(|(unit, _)| rest.starts_with(*unit))?;
        total = total.checked_add(number.parse::<i64>().ok()?.checked_mul(factor)?)?;
        text = rest.strip_prefix(unit)?;
    }
    Some(total)
}

/// Converts a value of `default_limits` or `default_policies`. Other text is left to `kind`.
pub(super) fn vhost_default(kind: Kind, value: &str) -> RawValue {
    let converted = match kind {
        Kind::Count { unlimited: true, .. } if value == "-1" => Some("unlimited".into()),
        // Unlike in the thresholds of alarms, `MB` is a power of 1024 here.
        Kind::Size { .. } => {
            parse_size(&format!("{}i", value.trim_end_matches(['B', 'b', 'i']))).ok().map(to_size)
        }
        Kind::Duration { .. } => {
            value.parse().ok().or_else(|| parse_duration(value)).map(|ms| format!("{ms}ms").into())
        }
        _ => None,
    };
    converted.unwrap_or_else(|| value.into())
}

fn parse_factor(text: &str) -> Converted<f64> {
    let factor = text.parse().ok().filter(|factor: &f64| factor.is_finite() && *factor >= 0.0);
    factor.ok_or_else(|| format!("{text:?} is not a number such as 0.6"))
}

/// Returns `factor` times the memory of the host, or of the configured override.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the result need not be exact to the byte, and the factor is not negative"
)]
fn scale_memory(input: &Input<'_>, factor: f64) -> Converted<u64> {
    let configured = input.get("total_memory_available_override_value");
    Ok((configured.map_or(Ok(input.host.memory), parse_size)? as f64 * factor) as u64)
}

fn to_size(bytes: u64) -> RawValue {
    DisplaySize(bytes).to_string().into()
}

/// Returns the `absolute` and `relative` values below `prefix`. The former takes precedence.
fn threshold(input: &Input<'_>, prefix: &str) -> Converted<(Option<u64>, Option<f64>)> {
    let (mut absolute, mut relative) = (None, None);
    for (kind, value) in input.children(prefix) {
        match kind {
            "absolute" => absolute = Some(parse_size(value)?),
            "relative" => relative = Some(parse_factor(value)?),
            _ => return Err(format!("expected {prefix}.absolute or {prefix}.relative")),
        }
    }
    Ok((absolute, relative))
}

pub(super) fn memory_limit(input: &Input<'_>) -> Converted {
    let (absolute, relative) = threshold(input, "vm_memory_high_watermark")?;
    let fraction = relative.unwrap_or(0.6);
    if let Some(bytes) = absolute {
        Ok(to_size(bytes))
    } else if fraction > 1.0 {
        Err(format!("{fraction} is not a fraction from 0 to 1, such as 0.6"))
    } else if fraction == 0.0 || input.get("total_memory_available_override_value").is_some() {
        scale_memory(input, fraction).map(to_size)
    } else {
        // Rounding hides the error of the binary fraction.
        Ok(format!("{}%", (fraction * 1e6).round() / 1e4).into())
    }
}

pub(super) fn disk_free_limit(input: &Input<'_>) -> Converted {
    let (absolute, relative) = threshold(input, "disk_free_limit")?;
    absolute.map_or_else(|| scale_memory(input, relative.unwrap_or_default()), Ok).map(to_size)
}

/// Unlike in RabbitMQ, `guest` stays restricted when other users are listed.
pub(super) fn loopback_users(input: &Input<'_>) -> Converted {
    let mut users = match input.get("loopback_users") {
        None => BTreeSet::from(["guest".to_owned()]),
        Some("none") => BTreeSet::new(),
        Some(_) => return Err("expected none, or loopback_users.USER = true".to_owned()),
    };
    for (user, value) in input.children("loopback_users") {
        let user = user.replace("\\.", ".");
        if parse_flag(value)? {
            users.insert(user);
        } else {
            users.remove(&user);
        }
    }
    Ok(to_list(users))
}

/// An empty value would select the default prefix.
pub(super) fn scope_prefix(input: &Input<'_>) -> Converted {
    Ok(if input.value.is_empty() { "''" } else { input.value }.into())
}

pub(super) fn password_hashing(input: &Input<'_>) -> Converted {
    Ok(input.value.trim_start_matches("rabbit_password_hashing_").into())
}

/// Collects `auth_backends.N`, each of which may be split into `.authn` and `.authz`.
pub(super) fn auth_backends(input: &Input<'_>) -> Converted {
    let entries = input.children("auth_backends").into_iter();
    let mut numbers: Vec<&str> = entries.filter_map(|(key, _)| key.split('.').next()).collect();
    numbers.dedup();
    if numbers.is_empty() {
        return Ok("internal".into());
    }
    let backends = numbers.iter().map(|number| {
        let key = format!("auth_backends.{number}");
        let (authn, authz) = (backend(input, &key, "authn")?, backend(input, &key, "authz")?);
        Ok(if authn == authz { authn.to_owned() } else { format!("{authn}+{authz}") })
    });
    backends.collect::<Converted<Vec<String>>>().map(to_list)
}

/// Returns the backend that `key` selects for `role`, looking through RabbitMQ's cache backend.
fn backend<'a>(input: &Input<'a>, key: &str, role: &str) -> Converted<&'a str> {
    const CACHED: &str = "auth_cache.cached_backend";
    let candidates = [format!("{key}.{role}"), key.to_owned(), format!("{key}.authn")];
    let module = candidates.iter().find_map(|name| input.get(name));
    let module = module.ok_or_else(|| format!("{key} names no backend for authentication"))?;
    match module.trim_start_matches("rabbit_auth_backend_") {
        name @ ("internal" | "http" | "ldap" | "oauth2") => Ok(name),
        "oauth" => Ok("oauth2"),
        "cache" if key != CACHED => backend(input, CACHED, role),
        _ => Err(format!(
            "the backend {module} is not supported; use internal, http, ldap or oauth2"
        )),
    }
}

/// Turns the nodes of classic peer discovery into peers that are named after their hosts.
pub(super) fn cluster(input: &Input<'_>) -> Converted<Entries> {
    let host_of = |node: &str| short_node_name(node).to_owned();
    let nodes = input.children("cluster_formation.classic_config.nodes");
    let hosts: Vec<String> = nodes.iter().map(|(_, node)| host_of(node)).collect();
    if hosts.iter().collect::<BTreeSet<_>>().len() < hosts.len() {
        return Err(
            "several nodes share a host; list them with their ports in cluster.peers".into()
        );
    }
    let node_name = input.host.variable("RABBITMQ_NODENAME").filter(|name| name.contains('@'));
    let local = &node_name.map_or_else(|| input.host.name.clone(), host_of);
    let has_short_name = |host: &&String| host.split('.').next() == local.split('.').next();
    let name = hosts.iter().find(|host| *host == local).or_else(|| {
        let mut matching = hosts.iter().filter(has_short_name);
        matching.next().filter(|_| matching.next().is_none())
    });
    let is_alone = hosts.iter().all(|host| Some(host) == name || host == "localhost");
    let has_secret = has_own_secret(input) || cookie(input).is_some();
    match name.filter(|name| *name != "localhost" && has_secret) {
        // The other nodes may list only this one. Discovery lets them dial it before it bootstraps.
        Some(seed) if is_alone => discovery::discover(input, &[seed], std::slice::from_ref(seed)),
        _ if is_alone => Ok(Vec::new()),
        _ => member(input, name.unwrap_or(local), &hosts),
    }
}

pub(super) fn peer_port<'a>(input: &Input<'a>) -> &'a str {
    let variable = input.host.variable("RABBITMQ_DIST_PORT");
    input.get("distribution.listener.port_range.min").or(variable).unwrap_or("25672")
}

/// Returns the entries of the node `name`, whose `cluster.peers` are named after their `hosts`.
pub(super) fn member(input: &Input<'_>, name: &str, hosts: &[String]) -> Converted<Entries> {
    let port = peer_port(input);
    let mut entries: Entries = vec![
        ("cluster.peers", to_list(hosts.iter().map(|host| format!("{host}@{host}:{port}")))),
        ("node.name", name.into()),
        ("listeners.peer", join_address(input.get("distribution.listener.interface"), port).into()),
    ];
    if let Some(cookie) = cookie(input).filter(|_| !has_own_secret(input)) {
        entries.push(("cluster.secret", cookie.into()));
    }
    Ok(entries)
}

fn cookie<'a>(input: &Input<'a>) -> Option<&'a str> {
    input.host.variable("RABBITMQ_ERLANG_COOKIE")
}

fn has_own_secret(input: &Input<'_>) -> bool {
    input.get("cluster.secret").or(input.get("cluster.secret_file")).is_some()
}

/// Leveret has one log output. It gets the console's level, or else that of another output.
pub(super) fn log_level(input: &Input<'_>) -> Converted {
    let outputs = ["console", "file", "journald", "syslog", "default"];
    let level = outputs.iter().find_map(|output| input.get(&format!("log.{output}.level")));
    match level.unwrap_or(input.value) {
        "debug" => Ok("debug".into()),
        "info" | "notice" => Ok("info".into()),
        "warning" => Ok("warn".into()),
        "error" | "critical" | "alert" | "emergency" => Ok("error".into()),
        "none" => Ok("off".into()),
        other => Err(format!("{other:?} is not debug, info, warning, error, critical or none")),
    }
}
