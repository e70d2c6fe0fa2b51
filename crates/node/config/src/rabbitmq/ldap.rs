//! Converts the settings of RabbitMQ's LDAP backend.

#![expect(clippy::unnecessary_wraps, reason = "all conversions have the signature of a rule")]

use super::Input;
use super::convert::{Converted, join_address, to_list};

/// Combines the hosts with the port and `use_ssl`.
pub(super) fn servers(input: &Input<'_>) -> Converted {
    let scheme = if input.get("auth_ldap.use_ssl") == Some("true") { "ldaps" } else { "ldap" };
    let port = input.get("auth_ldap.port").unwrap_or("389");
    let hosts = input.children("auth_ldap.servers").into_iter();
    Ok(to_list(hosts.map(|(_, host)| format!("{scheme}://{}", join_address(Some(host), port)))))
}

pub(super) fn text_or_none(input: &Input<'_>) -> Converted {
    Ok(if input.value == "none" { "" } else { input.value }.into())
}

pub(super) fn server_name(input: &Input<'_>) -> Converted {
    match (input.value, input.get("auth_ldap.ssl_options.verify")) {
        ("disable", Some("verify_none")) => Ok("".into()),
        ("disable", _) => {
            Err("a server is always verified; give the name in its certificate".into())
        }
        _ => text_or_none(input),
    }
}

pub(super) fn timeout(input: &Input<'_>) -> Converted {
    let millis = input.value.parse().unwrap_or(u64::MAX);
    Ok(if input.value == "infinity" {
        "4s".to_owned()
    } else {
        format!("{}ms", millis.min(60_000))
    }
    .into())
}

pub(super) fn verify(input: &Input<'_>) -> Converted {
    Ok(if input.value == "verify_none" { "false" } else { "true" }.into())
}
