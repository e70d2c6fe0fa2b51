//! Routes a resource and a method to a handler.

use admin_api::node::Node;
use axum::http::Method;
use serde_json::Value;

use super::context::RequestContext;
use super::resource::Resource;
use super::{
    activation, bindings, cluster, connections, consumers, definitions, exchanges, features,
    health, journals, limits, messages, nodes, overview, parameters, permissions, policies, queues,
    quorum, reconciliation, replicas, users, vhosts,
};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

/// An HTTP method. `HEAD` is handled as `Get`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verb {
    Get,
    Put,
    Post,
    Delete,
}

/// Runs the handler for an authenticated request.
pub(super) async fn dispatch<N: Node>(
    cx: &RequestContext<'_, N>,
    resource: &Resource,
    method: &Method,
) -> ApiResult<ApiResponse> {
    use Resource as R;
    use Verb::{Delete, Get, Post, Put};
    let verb = match method.as_str() {
        "GET" | "HEAD" => Get,
        "PUT" => Put,
        "POST" => Post,
        "DELETE" => Delete,
        _ => return Err(ApiError::method_not_allowed()),
    };
    match (resource, verb) {
        (R::Overview, Get) => overview::get(cx).await,
        (R::ClusterName, Get) => Ok(nodes::cluster_name(cx)),
        (R::ClusterName, Put) => nodes::rename_cluster(cx).await,
        (R::Nodes, Get) => nodes::list(cx).await,
        (R::Node(name), Get) => nodes::get(cx, name).await,
        (R::Node(name), Delete) => cluster::forget(cx, name).await,
        (R::NodeDrain(name), Post) => cluster::drain(cx, name).await,
        (R::NodeRevive(name), Post) => cluster::revive(cx, name).await,
        (R::NodeMemory(name, relative), Get) => nodes::memory(cx, name, *relative).await,
        (R::EmptyList, Get) => Ok(ApiResponse::Json(Value::Array(vec![]))),
        (R::Definitions(None), Get) => definitions::export(cx),
        (R::Definitions(Some(vhost)), Get) => definitions::export_vhost(cx, vhost),
        (R::Definitions(None), Post) => definitions::import(cx, None).await,
        (R::Definitions(Some(vhost)), Post) => definitions::import(cx, Some(vhost)).await,

        (R::Parameters(component, vhost), Get) => {
            parameters::list(cx, component.as_deref(), vhost.as_deref())
        }
        (R::Parameter(component, vhost, name), Get) => parameters::get(cx, component, vhost, name),
        (R::Parameter(component, vhost, name), Put) => {
            parameters::put(cx, component, vhost, name).await
        }
        (R::Parameter(component, vhost, name), Delete) => {
            parameters::delete(cx, component, vhost, name).await
        }
        (R::GlobalParameters, Get) => parameters::list_global(cx),
        (R::GlobalParameter(name), Get) => parameters::get_global(cx, name),
        (R::GlobalParameter(name), Put) => parameters::put_global(cx, name).await,
        (R::GlobalParameter(name), Delete) => parameters::delete_global(cx, name).await,
        (R::Policies(list, vhost), Get) => policies::list(cx, *list, vhost.as_deref()),
        (R::Policy(list, vhost, name), Get) => policies::get(cx, *list, vhost, name),
        (R::Policy(list, vhost, name), Put) => policies::put(cx, *list, vhost, name).await,
        (R::Policy(list, vhost, name), Delete) => policies::delete(cx, *list, vhost, name).await,
        (R::VhostLimits(vhost), Get) => limits::list_vhost(cx, vhost.as_deref()),
        (R::VhostLimit(vhost, name), Put) => limits::put_vhost(cx, vhost, name).await,
        (R::VhostLimit(vhost, name), Delete) => limits::delete_vhost(cx, vhost, name).await,
        (R::VhostLimit(vhost, name), Get) => limits::get_vhost(cx, vhost, name),
        (R::UserLimits(user), Get) => limits::list_user(cx, user.as_deref()),
        (R::UserLimit(user, name), Put) => limits::put_user(cx, user, name).await,
        (R::UserLimit(user, name), Delete) => limits::delete_user(cx, user, name).await,
        (R::UserLimit(user, name), Get) => limits::get_user(cx, user, name),

        (R::Connections(vhost), Get) => connections::list(cx, vhost.as_deref()).await,
        (R::Connection(name), Get) => connections::get(cx, name).await,
        (R::Connection(name), Delete) => connections::close(cx, name).await,
        (R::ConnectionChannels(name), Get) => connections::list_connection_channels(cx, name).await,
        (R::UserConnections(user), Get) => connections::list_for_user(cx, user).await,
        (R::UserConnections(user), Delete) => connections::close_for_user(cx, user).await,
        (R::Channels(vhost), Get) => connections::list_channels(cx, vhost.as_deref()).await,
        (R::Channel(name), Get) => connections::get_channel(cx, name).await,
        (R::Consumers(vhost), Get) => consumers::list(cx, vhost.as_deref()).await,

        (R::Exchanges(vhost), Get) => exchanges::list(cx, vhost.as_deref()).await,
        (R::Exchange(vhost, name), Get) => exchanges::get(cx, vhost, name).await,
        (R::Exchange(vhost, name), Put) => exchanges::put(cx, vhost, name).await,
        (R::Exchange(vhost, name), Delete) => exchanges::delete(cx, vhost, name).await,
        (R::Publish(vhost, name), Post) => messages::publish(cx, vhost, name).await,
        (R::ExchangeBindings(vhost, name, end), Get) => {
            bindings::list_for_exchange(cx, vhost, name, *end)
        }
        (R::Queues(vhost), Get) => queues::list(cx, vhost.as_deref()).await,
        (R::Queue(vhost, name), Get) => queues::get(cx, vhost, name).await,
        (R::Queue(vhost, name), Put) => queues::put(cx, vhost, name).await,
        (R::Queue(vhost, name), Delete) => queues::delete(cx, vhost, name).await,
        (R::QueueBindings(vhost, name), Get) => bindings::list_for_queue(cx, vhost, name),
        (R::QueueContents(vhost, name), Delete) => queues::purge(cx, vhost, name).await,
        (R::QueueGet(vhost, name), Post) => messages::get(cx, vhost, name).await,
        (R::QueueActions(vhost, name), Post) => queues::run_action(cx, vhost, name),
        (R::QuorumStatus(vhost, name), Get) => quorum::status(cx, vhost, name).await,
        (R::QuorumPeek(vhost, name, position), Get) => {
            messages::peek(cx, vhost, name, position).await
        }
        (R::QuorumPlan(vhost, name), Get) => reconciliation::plan(cx, vhost, name).await,
        (R::Reconciliation, Get) => reconciliation::status(cx).await,
        (R::ReconcileNow, Post) => reconciliation::trigger(cx).await,
        (R::Journals, Get) => journals::list(cx),
        (R::Journal(name), Get) => journals::get(cx, name),
        (R::Journal(name), Put) => journals::put(cx, name).await,
        (R::Journal(name), Delete) => journals::delete(cx, name).await,
        (R::JournalBackup(name), Put) => journals::set_backup(cx, name).await,
        (R::JournalAdopt(name), Post) => journals::adopt(cx, name).await,
        (R::JournalRestore(name), Post) => journals::restore(cx, name).await,
        (R::JournalDiscard(name), Post) => journals::discard(cx, name).await,
        (R::AbandonedJournals, Get) => journals::list_abandoned(cx).await,
        (R::Activations, Get) => activation::list(cx).await,
        (R::Activation(name), Get) => activation::get(cx, name).await,
        (R::ActivationCoordinated(name), Put) => activation::set_coordinated(cx, name).await,
        (R::ActivationLocal(name), Put) => activation::set_local(cx, name).await,
        (R::JournalBackup(name), Delete) => journals::remove_backup(cx, name).await,
        (R::QuorumLeader(vhost, name), Put) => quorum::transfer_leadership(cx, vhost, name).await,
        (R::QuorumAddMember(vhost, name), Post) => replicas::add(cx, vhost, name).await,
        (R::QuorumDeleteMember(vhost, name), Delete) => replicas::delete(cx, vhost, name).await,
        (R::QuorumGrow(node), Post) => replicas::grow(cx, node).await,
        (R::QuorumGrowToCount, Post) => replicas::grow_to_count(cx).await,
        (R::QuorumSnapshotAll, Post) => quorum::snapshot_matching(cx).await,
        (R::QuorumSnapshot(vhost, name), Post) => quorum::snapshot(cx, vhost, name).await,
        (R::QuorumShrink(node), Delete) => replicas::shrink(cx, node).await,
        (R::QuorumForceShrink(vhost, name), Post) => replicas::force_shrink(cx, vhost, name).await,
        (R::QuorumForceShrinkAll(node), Post) => replicas::force_shrink_all(cx, node).await,
        (R::Bindings(vhost), Get) => bindings::list(cx, vhost.as_deref()),
        (R::BindingsBetween(endpoints), Get) => bindings::list_between(cx, endpoints),
        (R::BindingsBetween(endpoints), Post) => bindings::post(cx, endpoints).await,
        (R::Binding(endpoints, key), Get) => bindings::get(cx, endpoints, key),
        (R::Binding(endpoints, key), Delete) => bindings::delete(cx, endpoints, key).await,

        (R::Vhosts, Get) => vhosts::list(cx).await,
        (R::Vhost(name), Get) => vhosts::get(cx, name).await,
        (R::Vhost(name), Put) => vhosts::put(cx, name).await,
        (R::Vhost(name), Delete) => vhosts::delete(cx, name).await,
        (R::VhostPermissions(vhost), Get) => permissions::list_for_vhost(cx, vhost),
        (R::VhostTopicPermissions(vhost), Get) => permissions::list_topics_for_vhost(cx, vhost),
        (R::VhostProtection(name), Post) => vhosts::set_protection(cx, name, true).await,
        (R::VhostProtection(name), Delete) => vhosts::set_protection(cx, name, false).await,
        (R::VhostStart(name, node), Post) => vhosts::start(cx, name, node),
        (R::Users, Get) => users::list(cx),
        (R::UsersWithoutPermissions, Get) => users::list_without_permissions(cx),
        (R::UsersBulkDelete, Post) => users::bulk_delete(cx).await,
        (R::User(name), Get) => users::get(cx, name),
        (R::User(name), Put) => users::put(cx, name).await,
        (R::User(name), Delete) => users::delete(cx, name).await,
        (R::UserPermissions(user), Get) => permissions::list_for_user(cx, user),
        (R::UserTopicPermissions(user), Get) => permissions::list_topics_for_user(cx, user),
        (R::Permissions, Get) => permissions::list(cx),
        (R::Permission(vhost, user), Get) => permissions::get(cx, vhost, user),
        (R::Permission(vhost, user), Put) => permissions::put(cx, vhost, user).await,
        (R::Permission(vhost, user), Delete) => permissions::delete(cx, vhost, user).await,
        (R::TopicPermissions, Get) => permissions::list_topics(cx),
        (R::VhostUserTopicPermissions(vhost, user), Get) => {
            permissions::get_topics(cx, vhost, user)
        }
        (R::VhostUserTopicPermissions(vhost, user), Put) => {
            permissions::put_topic(cx, vhost, user).await
        }
        (R::VhostUserTopicPermissions(vhost, user), Delete) => {
            permissions::delete_topics(cx, vhost, user, None).await
        }
        (R::TopicPermission(vhost, user, exchange), Get) => {
            permissions::get_topic(cx, vhost, user, exchange)
        }
        (R::TopicPermission(vhost, user, exchange), Delete) => {
            permissions::delete_topics(cx, vhost, user, Some(exchange)).await
        }

        (R::Whoami, Get) => Ok(users::whoami(cx)),
        (R::HashPassword(password), Get | Put) => users::hash_password(cx, password),
        (R::AuthAttempts(node), Get) => nodes::auth_attempts(cx, node).await,
        (R::FeatureFlags, Get) => features::list_flags(cx),
        (R::EnableFeatureFlag(name), Put) => features::enable(cx, name),
        (R::DeprecatedFeatures, Get) => features::list_deprecated(cx),
        (R::UsedDeprecatedFeatures, Get) => features::list_used_deprecated(cx),
        // There is no statistics database to reset. Respond as RabbitMQ does, so that scripts keep
        // working.
        (R::Reset | R::AuthAttempts(_), Delete) => {
            cx.require_administrator()?;
            Ok(ApiResponse::NoContent)
        }
        (R::Rebalance, Post) => cluster::rebalance(cx).await,
        (R::Aliveness(vhost), Get) => health::check_aliveness(cx, vhost),
        (R::LegacyHealth, Get) => Ok(health::check_legacy(cx)),
        (R::Health(path), Get) => health::check(cx, path).await,
        _ => Err(ApiError::method_not_allowed()),
    }
}
