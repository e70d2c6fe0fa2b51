//! Command-line definition: users and permissions.

use clap::Subcommand;

use super::help::examples;

/// Users and permissions.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum UserCommand {
    /// Lists users.
    ListUsers,
    /// Creates a user.
    #[command(after_help = examples(&["add_user alice", "add_user alice < password.txt"]))]
    AddUser {
        /// User name.
        username: String,
        /// The password. Omit it to be prompted, or to read it from standard input.
        new_password: Option<String>,
    },
    /// Deletes a user.
    DeleteUser {
        /// User name.
        username: String,
    },
    /// Changes a user's password.
    ChangePassword {
        /// User name.
        username: String,
        /// New password. Omit it to be prompted, or to read it from standard input.
        new_password: Option<String>,
    },
    /// Removes a user's password, so that no password is accepted for the user.
    ClearPassword {
        /// User name.
        username: String,
    },
    /// Checks a user's credentials.
    AuthenticateUser {
        /// User name.
        username: String,
        /// Password to check. Omit it to be prompted, or to read it from standard input.
        candidate: Option<String>,
    },
    /// Prints a salted password hash for use in a definitions file.
    HashPassword {
        /// Password to hash. Omit it to be prompted, or to read it from standard input.
        cleartext: Option<String>,
    },
    /// Replaces the tags of a user.
    #[command(after_help = examples(&["set_user_tags alice administrator"]))]
    SetUserTags {
        /// User name.
        username: String,
        /// Tags, such as `administrator`. Omit to remove all tags.
        tags: Vec<String>,
    },
    /// Lists permissions in a virtual host.
    ListPermissions,
    /// Lists the permissions of a user.
    ListUserPermissions {
        /// User name.
        username: String,
    },
    /// Sets a user's permissions in a virtual host.
    #[command(after_help = examples(&["set_permissions -p shop alice '^alice-' '.*' '.*'"]))]
    SetPermissions {
        /// User name.
        username: String,
        /// Regular expression matching the resources the user may configure.
        configure: String,
        /// Regular expression matching the resources the user may write to.
        write: String,
        /// Regular expression matching the resources the user may read from.
        read: String,
    },
    /// Sets a user's permissions in all existing virtual hosts.
    SetPermissionsGlobally {
        /// User name.
        username: String,
        /// Regular expression matching the resources the user may configure.
        configure: String,
        /// Regular expression matching the resources the user may write to.
        write: String,
        /// Regular expression matching the resources the user may read from.
        read: String,
    },
    /// Revokes a user's permissions in a virtual host.
    ClearPermissions {
        /// User name.
        username: String,
    },
    /// Lists topic permissions in a virtual host.
    ListTopicPermissions,
    /// Lists the topic permissions of a user.
    ListUserTopicPermissions {
        /// User name.
        username: String,
    },
    /// Sets a user's topic permissions for an exchange.
    SetTopicPermissions {
        /// User name.
        username: String,
        /// Topic exchange name.
        exchange: String,
        /// Regular expression matching the routing keys the user may publish with.
        write: String,
        /// Regular expression matching the routing keys the user may bind with.
        read: String,
    },
    /// Clears a user's topic permissions.
    ClearTopicPermissions {
        /// User name.
        username: String,
        /// Topic exchange. Without it, the permissions for all exchanges are cleared.
        exchange: Option<String>,
    },
    /// Lists limits of users.
    ListUserLimits {
        /// User whose limits to list. Defaults to all users (`--user` only sets the credentials).
        username: Option<String>,
        /// List the limits of all users.
        #[arg(long, conflicts_with = "username")]
        global: bool,
    },
    /// Sets limits for a user.
    SetUserLimits {
        /// User name.
        username: String,
        /// Limits as JSON, such as `{"max-connections": 10, "max-channels": 100}`.
        definition: String,
    },
    /// Removes limits of a user.
    ClearUserLimits {
        /// User name.
        username: String,
        /// `max-connections`, `max-channels` or `all`.
        #[arg(value_parser = ["max-connections", "max-channels", "all"])]
        limit_type: String,
    },
}
