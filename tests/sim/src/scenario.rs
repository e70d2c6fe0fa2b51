//! One run: form a cluster, inject faults under load, then check health, progress, delivery and
//! resource usage.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::{join_all, join4, join5};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::auto_ack::AutoAckFlow;
use crate::client::amqp::Client;
use crate::client::http;
use crate::deduplication::DeduplicationFlow;
use crate::defaults::DefaultsFlow;
use crate::definitions::Definitions;
use crate::delayed::DelayedFlow;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::faults::{self, Fault};
use crate::links::LinkFlow;
use crate::mqtt::MqttFlow;
use crate::operator::{JOURNAL, Operator, QueueKind, eventually, health_check, node_name};
use crate::plan::Plan;
use crate::shovel::ShovelFlow;
use crate::sole_consumer::SoleConsumerFlow;
use crate::stomp::StompFlow;
use crate::stream::StreamFlow;
use crate::tenants::TenantFlow;
use crate::work_queues::WorkQueueFlow;
use crate::workload::{self, Flow, repeat};
use crate::world::{self, MAX_NODES, host};
use crate::{balance, baseline, twins};

pub(crate) async fn run(plan: Plan) {
    tracing::info!("{plan:?}");
    let operator = &Operator::new(plan);
    form_cluster(operator).await;
    if operator.plan.compares_balances {
        Box::pin(balance::run(operator)).await;
    } else if operator.plan.first_fault.runs_alone() {
        faults::inject(operator, operator.plan.first_fault).await;
    } else {
        Box::pin(run_workloads(operator)).await;
    }
    baseline::check(operator).await;
}

/// Runs the clients during and after the faults, and disconnects them at the end.
#[expect(clippy::too_many_lines, reason = "a list of workloads")]
async fn run_workloads(operator: &Operator) {
    let mut flows = vec![Flow::declare(operator, "flow0".into(), QueueKind::Quorum).await];
    let kind = operator.plan.pair.map_or(operator.random_kind(), |_| QueueKind::Paired);
    flows.push(Flow::declare(operator, "flow1".into(), kind).await);
    // Nothing but the reconciler wakes this queue.
    operator
        .declare_queue(
            "unused",
            QueueKind::Quorum,
            json!({"x-quorum-initial-group-size": pick(&[1, 3, 3])}),
        )
        .await;
    operator.declare_queue("restricted", operator.random_kind(), json!({})).await;
    let definitions = Definitions::declare(operator).await;
    let delayed = Box::pin(DelayedFlow::declare(operator)).await;
    let shovel = Box::pin(ShovelFlow::declare(operator)).await;
    let deduplication = Box::pin(DeduplicationFlow::declare(operator)).await;
    let stream = Box::pin(StreamFlow::declare(operator)).await;
    let mqtt = Box::pin(MqttFlow::declare(operator)).await;
    let stomp = Box::pin(StompFlow::declare(operator)).await;
    let links = Box::pin(LinkFlow::declare(operator)).await;
    let work_queues = Box::pin(WorkQueueFlow::declare(operator)).await;
    let tenants = Box::pin(TenantFlow::declare(operator)).await;
    let auto_ack = Box::pin(AutoAckFlow::declare(operator)).await;
    let defaults = Box::pin(DefaultsFlow::declare(operator)).await;
    let sole_consumer = Box::pin(SoleConsumerFlow::declare(operator)).await;

    check_new_queues(operator).await;
    operator.wait_until_healthy().await;
    let check = timeout(Duration::from_secs(15), workload::check_single_active_consumer(operator));
    check.await.expect("a new queue does not respond").expect("a client failed without a fault");
    if let Some(mqtt) = &mqtt {
        Box::pin(mqtt.check_without_faults()).await;
    }
    if let Some(sole_consumer) = &sole_consumer {
        Box::pin(sole_consumer.check_without_faults()).await;
    }
    if let Some(tenants) = &tenants {
        Box::pin(tenants.check_without_faults()).await;
    }
    if operator.size.get() >= 3 && one_in(4) {
        Box::pin(twins::compare(operator)).await;
    }

    let (has_churn, has_revocations) = (Cell::new(one_in(2)), Cell::new(one_in(3)));
    let clients = join5(
        join_all(flows.iter().map(|flow| flow.run(operator))),
        repeat(operator, &has_churn, async |node| workload::churn(operator, node).await),
        repeat(operator, &has_revocations, async |node| {
            workload::revoke_access(operator, node, "restricted").await
        }),
        join4(
            join_all(links.iter().map(LinkFlow::run)),
            join_all(delayed.iter().map(DelayedFlow::run)),
            join_all(tenants.iter().map(TenantFlow::run)),
            join_all(sole_consumer.iter().map(SoleConsumerFlow::run)),
        ),
        join5(
            definitions.run(),
            join_all(shovel.iter().map(ShovelFlow::run)),
            join_all(deduplication.iter().map(DeduplicationFlow::run)),
            join_all(stream.iter().map(StreamFlow::run)),
            join5(
                join_all(mqtt.iter().map(MqttFlow::run)),
                join_all(stomp.iter().map(StompFlow::run)),
                join_all(work_queues.iter().map(WorkQueueFlow::run)),
                join_all(auto_ack.iter().map(AutoAckFlow::run)),
                join_all(defaults.iter().map(DefaultsFlow::run)),
            ),
        ),
    );
    let script = async {
        sleep_up_to(2000).await;
        if let Some(auto_ack) = &auto_ack {
            Box::pin(auto_ack.check_partition()).await;
        }
        inject_faults(operator).await;
        has_churn.set(false);
        definitions.is_changing.set(false);
        has_revocations.set(false);
        if let Some(delayed) = &delayed {
            delayed.is_publishing.set(false);
        }
        if let Some(shovel) = &shovel {
            shovel.is_publishing.set(false);
        }
        if let Some(deduplication) = &deduplication {
            deduplication.is_publishing.set(false);
        }
        if let Some(mqtt) = &mqtt {
            mqtt.is_publishing.set(false);
        }
        if let Some(stomp) = &stomp {
            stomp.is_publishing.set(false);
        }
        if let Some(work_queues) = &work_queues {
            work_queues.is_publishing.set(false);
        }
        if let Some(tenants) = &tenants {
            tenants.is_publishing.set(false);
        }
        if let Some(defaults) = &defaults {
            defaults.is_publishing.set(false);
        }
        if let Some(sole_consumer) = &sole_consumer {
            sole_consumer.is_publishing.set(false);
        }
        if let Some(links) = &links {
            links.is_publishing.set(false);
        }
        if let Some(stream) = &stream {
            stream.is_publishing.set(false);
            // Before the redundancy check, whose node failure would reconnect a stuck reader.
            operator.wait_until_healthy().await;
            Box::pin(stream.check_progress()).await;
        }
        if let Some(links) = &links {
            operator.wait_until_healthy().await;
            Box::pin(links.check_drains()).await;
        }
        if let Some(auto_ack) = &auto_ack {
            // Before the redundancy check, whose node failure would excuse a loss.
            Box::pin(auto_ack.check_outcome()).await;
        }
        check_outcome(operator, &flows).await;
        if let Some(delayed) = &delayed {
            Box::pin(delayed.check_outcome()).await;
        }
        if let Some(shovel) = &shovel {
            Box::pin(shovel.check_outcome()).await;
        }
        if let Some(deduplication) = &deduplication {
            Box::pin(deduplication.check_outcome()).await;
        }
        if let Some(stream) = &stream {
            Box::pin(stream.check_outcome()).await;
        }
        if let Some(links) = &links {
            Box::pin(links.check_outcome()).await;
        }
        if let Some(stomp) = &stomp {
            Box::pin(stomp.check_outcome()).await;
        }
        if let Some(work_queues) = &work_queues {
            Box::pin(work_queues.check_outcome()).await;
        }
        if let Some(tenants) = &tenants {
            Box::pin(tenants.check_outcome()).await;
        }
        if let Some(defaults) = &defaults {
            Box::pin(defaults.check_outcome()).await;
        }
        if let Some(sole_consumer) = &sole_consumer {
            Box::pin(sole_consumer.check_outcome()).await;
        }
    };
    tokio::select! {
        _ = Box::pin(clients) => unreachable!("clients run forever"),
        () = Box::pin(script) => {}
    }
    if let Some(mqtt) = &mqtt {
        Box::pin(mqtt.check_outcome()).await;
    }
}

async fn form_cluster(operator: &Operator) {
    if operator.plan.faults.contains(&Fault::ForeignNode) {
        faults::with_assertions::prepare_foreign_node(operator).await;
    }
    world::network().latency.set(pick(&[0, 2, 10]));
    for host in (0..MAX_NODES).map(host) {
        host.disk_latency.set(pick(&[0, 3, 20]));
        host.stall_rate.set(pick(&[0.0, 0.01, 0.05]));
    }
    for node in operator.nodes() {
        operator.start(node);
        sleep_up_to(200).await;
    }
    operator.wait_until_healthy().await;
    if let Some([primary, backup]) = operator.plan.pair {
        let nodes = json!({"node": node_name(primary), "backup": node_name(backup)});
        operator.apply("PUT", &format!("journals/{JOURNAL}"), nodes).await;
    }
}

/// Checks that new quorum queues respond, with frequent preemption to expose races in their start.
async fn check_new_queues(operator: &Operator) {
    let node = pick(&operator.nodes());
    let stall_rate = host(node).stall_rate.replace(0.3);
    let body = QueueKind::Quorum.declaration(json!({}));
    for name in ["new0", "new1", "new2"] {
        let path = &format!("queues/%2F/{name}");
        eventually("use a new queue", async || {
            http::request(node, "PUT", path, &body).await?;
            Client::connect(node, "guest").await?.consume(name, 1).await
        })
        .await;
        operator.apply("DELETE", path, json!(null)).await;
    }
    host(node).stall_rate.set(stall_rate);
}

async fn inject_faults(operator: &Operator) {
    let Plan { first_fault, faults, .. } = &operator.plan;
    for _ in 0..10 {
        if faults::inject(operator, *first_fault).await {
            break;
        }
    }
    for _ in 0..3 {
        sleep_up_to(pick(&[100, 2000])).await;
        faults::inject(operator, pick(faults)).await;
    }
}

async fn check_outcome(operator: &Operator, flows: &[Flow]) {
    for flow in flows {
        flow.is_publishing.set(false);
    }
    operator.wait_until_healthy().await;
    for (node, flow) in
        operator.nodes().into_iter().flat_map(|node| flows.iter().map(move |flow| (node, flow)))
    {
        eventually("publish after the faults", async || flow.publish(node, 1).await).await;
    }
    if operator.size.get() >= 3 {
        check_redundancy(operator, flows).await;
    }
    for flow in flows {
        flow.is_consuming.set(true);
    }
    eventually("drain the queues", async || flows.iter().try_for_each(Flow::check_drained)).await;
}

/// The health checks have reported that any one node may fail. Checks that this is true, and that
/// they then report the loss of redundancy.
async fn check_redundancy(operator: &Operator, flows: &[Flow]) {
    if operator.is_victim_damaged.get() {
        // Damage that is found with another node down would be a second failure.
        sleep(Duration::from_secs(8)).await;
    }
    operator.wait_until_healthy().await;
    let stopped = pick(&operator.nodes());
    let node = pick(&operator.nodes_except(stopped));
    host(stopped).cut_power().await;
    sleep(Duration::from_secs(4)).await;
    for flow in flows {
        if stopped != operator.intact_node()
            || !flow.bound.iter().any(|it| operator.has_one_copy(*it))
        {
            eventually("publish with one node down", async || flow.publish(node, 1).await).await;
        }
    }
    eventually("change the metadata with one node down", async || {
        http::request(node, "PUT", "vhosts/probe", &json!({})).await
    })
    .await;
    if operator.size.get() == 3 {
        let (path, body) =
            ("queues/quorum/%2F/flow0.0.0/replicas/delete", json!({"node": node_name(node)}));
        let error = http::request(node, "DELETE", path, &body)
            .await
            .expect_err("a member of the last majority was removed");
        tracing::info!("refused as expected: {error:#}");
        eventually("keep the majority", async || {
            Client::connect(node, "guest").await?.consume("flow0.0.0", 1).await
        })
        .await;
    }
    let is_paired = operator.plan.pair.is_some_and(|pair| pair.contains(&stopped));
    for (check, must_fail) in
        [("node-is-quorum-critical", operator.size.get() == 3), ("journals-are-in-sync", is_paired)]
    {
        assert!(
            !must_fail || health_check(node, check).await.is_err(),
            "{check} passes with a node down"
        );
    }
    operator.start(stopped);
    operator.wait_until_healthy().await;
}
