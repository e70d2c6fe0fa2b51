//! Commands for users, their permissions and their limits.

use std::collections::BTreeMap;

use admin_api::body::Named;
use admin_api::body::definitions::{
    LimitValue, PasswordHash, PermissionSettings, TopicPermissionSettings, User, UserSettings,
};
use metadata::objects::user::HashingAlgorithm;

use crate::cli::UserCommand;
use crate::client::{Client, decode, error_for_status, path};
use crate::exit::{CommandError, Exit, Result};
use crate::list::{self, print_limits, print_values};
use crate::output::parse_json;
use crate::run::CommandContext;
use crate::{columns, password};

#[expect(clippy::too_many_lines, reason = "an arm for each command")]
pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &UserCommand) -> Result<()> {
    let vhost = &cx.arguments.vhost;
    match command {
        UserCommand::ListUsers => list::run(cx, "users", "users", &[], &columns::USERS),
        UserCommand::AddUser { username, new_password } => {
            cx.print_info(&format!("Adding user \"{username}\" ..."))?;
            if cx.client.get_response(path!("users/{}", username))?.status == 200 {
                let reason = format!("user \"{username}\" already exists");
                return Err(CommandError::new(Exit::Software, reason));
            }
            set_password(
                cx,
                username,
                Vec::new(),
                Some(password::argument_or_read(new_password.as_deref())?),
            )
        }
        UserCommand::DeleteUser { username } => {
            begin(cx, "Deleting", username)?;
            cx.client.delete(path!("users/{}", username))
        }
        UserCommand::ChangePassword { username, new_password } => {
            let existing = begin(cx, "Changing password for", username)?;
            set_password(
                cx,
                username,
                existing.tags,
                Some(password::argument_or_read(new_password.as_deref())?),
            )
        }
        UserCommand::ClearPassword { username } => {
            let existing = begin(cx, "Clearing password for", username)?;
            set_password(cx, username, existing.tags, None)
        }
        UserCommand::AuthenticateUser { username, candidate } => {
            authenticate(cx, username, &password::argument_or_read(candidate.as_deref())?)
        }
        UserCommand::HashPassword { cleartext } => {
            cx.print_info("Will hash the password")?;
            let cleartext = password::argument_or_read(cleartext.as_deref())?;
            // RabbitMQ's command needs no node, and scripts use it to prepare definitions.
            if cx.arguments.is_rabbitmq_alias() {
                let hash = metadata::access::password::hash(
                    HashingAlgorithm::Sha256,
                    rand::random(),
                    cleartext.as_bytes(),
                );
                return Ok(writeln!(cx.out, "{hash}")?);
            }
            let hash: PasswordHash = cx.client.get(path!("auth/hash_password/{}", cleartext))?;
            Ok(writeln!(cx.out, "{}", hash.ok)?)
        }
        UserCommand::SetUserTags { username, tags } => {
            cx.print_info(&format!("Setting tags for user \"{username}\" to {tags:?} ..."))?;
            let existing = fetch(&cx.client, username)?;
            let body = UserSettings { tags: tags.clone(), limits: None, ..existing };
            cx.client.put(path!("users/{}", username), &body)
        }
        UserCommand::ListPermissions => {
            let items =
                list::fetch_in_vhost(cx, "permissions", path!("vhosts/{}/permissions", vhost))?;
            cx.print_columns(&items, &["user", "configure", "write", "read"])
        }
        UserCommand::ListUserPermissions { username } => {
            let items = list::fetch(cx, "permissions", path!("users/{}/permissions", username))?;
            cx.print_columns(&items, &["vhost", "configure", "write", "read"])
        }
        UserCommand::SetPermissions { username, configure, write, read } => {
            cx.print_info(&format!(
                "Setting permissions for user \"{username}\" in vhost \"{vhost}\" ..."
            ))?;
            fetch(&cx.client, username)?;
            let [configure, write, read] = [configure, write, read].map(String::clone);
            let body = PermissionSettings { configure, write, read };
            cx.client.put(path!("permissions/{}/{}", vhost, username), &body)
        }
        UserCommand::SetPermissionsGlobally { username, configure, write, read } => {
            begin(cx, "Setting permissions in all vhosts for", username)?;
            let [configure, write, read] = [configure, write, read].map(String::clone);
            let body = PermissionSettings { configure, write, read };
            cx.client.get::<Vec<Named>>("vhosts?columns=name")?.iter().try_for_each(|vhost| {
                cx.client.put(path!("permissions/{}/{}", vhost.name, username), &body)
            })
        }
        UserCommand::ClearPermissions { username } => {
            begin(cx, "Clearing permissions for", username)?;
            cx.client.delete_if_exists(path!("permissions/{}/{}", vhost, username))
        }
        UserCommand::ListTopicPermissions => {
            let path = path!("vhosts/{}/topic-permissions", vhost);
            let items = list::fetch_in_vhost(cx, "topic permissions", path)?;
            cx.print_columns(&items, &["user", "exchange", "write", "read"])
        }
        UserCommand::ListUserTopicPermissions { username } => {
            let path = path!("users/{}/topic-permissions", username);
            let items = list::fetch(cx, "topic permissions", path)?;
            cx.print_columns(&items, &["vhost", "exchange", "write", "read"])
        }
        UserCommand::SetTopicPermissions { username, exchange, write, read } => {
            begin(cx, "Setting topic permissions for", username)?;
            let [exchange, write, read] = [exchange, write, read].map(String::clone);
            let body = TopicPermissionSettings { exchange, write, read };
            cx.client.put(path!("topic-permissions/{}/{}", vhost, username), &body)
        }
        UserCommand::ClearTopicPermissions { username, exchange } => {
            begin(cx, "Clearing topic permissions for", username)?;
            // An empty argument, such as an unset shell variable, must not clear all exchanges.
            let exchange = exchange
                .as_deref()
                .map_or("", |name| if name.is_empty() { "amq.default" } else { name });
            let path = path!("topic-permissions/{}/{}/{}", vhost, username, exchange);
            cx.client.delete_if_exists(path.trim_end_matches('/'))
        }
        UserCommand::ListUserLimits { username: Some(username), .. } => {
            cx.print_info(&format!("Listing limits for user \"{username}\" ..."))?;
            print_limits(cx, path!("user-limits/{}", username))
        }
        UserCommand::ListUserLimits { username: None, .. } => {
            cx.print_info("Listing limits for all users ...")?;
            print_values(cx, "user-limits", "user", "limits")
        }
        UserCommand::SetUserLimits { username, definition } => {
            begin(cx, &format!("Setting user limits to \"{definition}\" for"), username)?;
            parse_json::<BTreeMap<String, i64>>(definition)?.into_iter().try_for_each(
                |(name, value)| {
                    cx.client.put(path!("user-limits/{}/{}", username, name), &LimitValue { value })
                },
            )
        }
        UserCommand::ClearUserLimits { username, limit_type } => {
            let (label, names) = match limit_type.as_str() {
                "all" => ("all limits", vec!["max-connections", "max-channels"]),
                name => (name, vec![name]),
            };
            begin(cx, &format!("Clearing {label} for"), username)?;
            names
                .iter()
                .try_for_each(|name| cx.client.delete(path!("user-limits/{}/{}", username, name)))
        }
    }
}

/// Creates or changes a user. Without `password`, the user has none.
fn set_password(
    cx: &CommandContext<'_>,
    name: &str,
    tags: Vec<String>,
    password: Option<String>,
) -> Result<()> {
    cx.client
        .put(path!("users/{}", name), &UserSettings { tags, password, ..UserSettings::default() })
}

/// Announces an action on a user, and returns that user.
fn begin(cx: &mut CommandContext<'_>, action: &str, name: &str) -> Result<UserSettings> {
    cx.print_info(&format!("{action} user \"{name}\" ..."))?;
    fetch(&cx.client, name)
}

/// Fails with [`Exit::NoUser`] if the user does not exist.
fn fetch(client: &Client, name: &str) -> Result<UserSettings> {
    let response = client.get_response(path!("users/{}", name))?;
    if response.status == 404 {
        return Err(CommandError::new(Exit::NoUser, format!("User \"{name}\" does not exist")));
    }
    Ok(decode::<User>(&error_for_status(response)?.body)?.settings)
}

/// Checks a password. Users without a management tag also get 401, but with a different `error`
/// value than for a wrong password.
fn authenticate(cx: &mut CommandContext<'_>, user: &str, password: &str) -> Result<()> {
    let response = cx.client.try_login(user, password)?;
    if response.status == 401 && response.is_error("not_authorized") {
        return Err(CommandError::data(format!("failed to authenticate user \"{user}\"")));
    }
    // The node checks the size of the session cookie only after it has accepted the password.
    if response.status != 401 && !response.is_error("cookie_too_large") {
        error_for_status(response)?;
    }
    cx.print_info("Success")
}
