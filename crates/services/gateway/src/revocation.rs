//! Applies deleted users, deleted vhosts, revoked permissions, expired tokens and storage limits to
//! open connections.
//!
//! A gateway checks each request against the current state. This task covers what needs no request:
//! idle connections and running consumers. It compares connections with the state instead of
//! reacting to commands, so the result is the same when a node catches up by snapshot. The HTTP
//! backend announces no changes, so the connections of its users are checked periodically.
//!
//! This module decides when to check, and closes connections. `consumers` checks what they receive.
//!
//! A check runs only after a command that sets `Outcome::access_changed` in the metadata. A further
//! kind of change must set that, and then show in `close_reason` to end a connection, or in
//! `Access::has_same_permission` to have its consumers checked again. `changes_access` in the read
//! lease of the `cluster` crate must list its command, or that returns before all nodes apply it.

mod consumers;

use std::sync::Arc;
use std::time::Duration;

use auth::Principal;
use runtime::task::AbortOnDrop;

pub(crate) use self::consumers::{cancel, cancel_forbidden_consumers};
use crate::connections::{ConnectionRecord, LoginState};
use crate::context::GatewayContext;

/// How long a token can outlive its expiry if the system clock jumps past it.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs for the lifetime of the node.
pub async fn run(cx: Arc<GatewayContext>) {
    loop {
        cx.update_accounts();
        cx.metadata_store.access_changed().await;
        for record in cx.connections.all() {
            if let Some(reason) = close_reason(&cx, &record) {
                record.close(&reason);
            } else if record.refresh_access(&cx.router.state()) {
                // A busy connection must not delay the others.
                runtime::task::spawn(on_permissions_changed(Arc::clone(&cx), record));
            }
        }
    }
}

/// Checks the consumers at once, and again after the request in progress. That may be a subscription
/// which was authorised just before the change.
async fn on_permissions_changed(cx: Arc<GatewayContext>, record: Arc<ConnectionRecord>) {
    let check = || cancel_forbidden_consumers(Arc::clone(&cx), Arc::clone(&record));
    tokio::join!(check(), async {
        // The session answers between requests.
        if let Some(mailbox) = record.handle.sink.mailbox()
            && mailbox.request_status().await.is_ok()
        {
            check().await;
        }
    });
}

/// Returns the reason to close a connection if its user or vhost has been deleted.
pub(crate) fn close_reason(cx: &GatewayContext, record: &ConnectionRecord) -> Option<String> {
    let login = record.login();
    // Read after the login: in an older state a new user would appear to be deleted.
    let state = cx.router.state();
    let user = login.user?;
    if user.refreshed(&state).is_none() {
        return Some(format!("user '{}' is deleted", user.name));
    }
    let access = login.access?;
    access.is_vhost_deleted(&state).then(|| format!("vhost '{}' is deleted", access.vhost))
}

/// Closes a connection when its token expires, unless the result is dropped before.
pub(crate) fn start_expiry_timer(record: Arc<ConnectionRecord>, user: Principal) -> AbortOnDrop {
    let timer = runtime::task::spawn(async move {
        while let Some(remaining) = user.time_to_expiry().filter(|time| !time.is_zero()) {
            tokio::time::sleep(remaining.min(CLOCK_CHECK_INTERVAL)).await;
        }
        record.close("credential expired");
    });
    AbortOnDrop(timer.abort_handle())
}

/// Checks the vhost and the consumers of a connection every `interval`, until the result is dropped.
pub(crate) fn start_recheck_timer(
    cx: Arc<GatewayContext>,
    record: Arc<ConnectionRecord>,
    interval: Duration,
) -> AbortOnDrop {
    let timer = runtime::task::spawn(async move {
        let check_vhost = async {
            loop {
                tokio::time::sleep(interval).await;
                if let LoginState { user: Some(user), access: Some(access) } = record.login()
                    && let Err(refusal) = user.reauthorize_vhost(&access.vhost).await
                {
                    return record.close(&refusal.text);
                }
            }
        };
        // Many consumers must not postpone the other check.
        let check_consumers = async {
            loop {
                tokio::time::sleep(interval).await;
                cancel_forbidden_consumers(Arc::clone(&cx), Arc::clone(&record)).await;
            }
        };
        tokio::select! {
            biased;
            () = check_vhost => {}
            () = check_consumers => {}
        }
    });
    AbortOnDrop(timer.abort_handle())
}
