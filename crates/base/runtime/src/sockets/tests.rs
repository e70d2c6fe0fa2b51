use tokio::task::JoinHandle;

use super::*;

async fn admit(budget: &SocketBudget, protocol: Protocol, host: u8) -> Option<Permit> {
    budget.admit(protocol, [10, 0, 0, host].into()).await
}

/// A connection that stays open until it is evicted.
fn hold(permit: Option<Permit>) -> JoinHandle<()> {
    let permit = permit.expect("connection is admitted");
    tokio::spawn(async move { permit.evicted().await })
}

#[tokio::test(start_paused = true)]
async fn the_busiest_source_loses_its_oldest_connection_after_the_grace_period() {
    let budget = SocketBudget::new(1024, Pool::new(3 * Protocol::Client.handshake_bytes()));
    let (start, mut held) = (Instant::now(), Vec::new());
    for host in [1, 2, 2] {
        held.push(hold(admit(&budget, Protocol::Client, host).await));
    }
    assert!(admit(&budget, Protocol::Http, 3).await.is_some());
    assert!(start.elapsed() >= EVICTION_GRACE_PERIOD);
    assert_eq!(held.iter().map(JoinHandle::is_finished).collect::<Vec<_>>(), [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn clients_of_a_proxy_are_counted_by_their_announced_addresses() {
    let budget = SocketBudget::new(1024, Pool::new(3 * Protocol::Client.handshake_bytes()));
    let mut held = Vec::new();
    for client in [1, 2, 2] {
        let permit = admit(&budget, Protocol::Client, 9).await;
        held.push(hold(permit.inspect(|permit| permit.set_source([192, 0, 2, client].into()))));
    }
    assert!(admit(&budget, Protocol::Client, 9).await.is_some());
    assert_eq!(held.iter().map(JoinHandle::is_finished).collect::<Vec<_>>(), [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn authenticated_clients_leave_descriptors_for_storage_and_operators() {
    let (budget, mut held) = (SocketBudget::default(), Vec::new());
    while let Some(permit) = admit(&budget, Protocol::Client, 1).await {
        permit.mark_authenticated();
        held.push(permit);
    }
    assert_eq!((held.len(), budget.handshakes.used()), (1024 - 256 - OPERATOR_RESERVE, 0));
    assert!(admit(&budget, Protocol::Http, 1).await.is_some());
    held.pop();
    assert!(admit(&budget, Protocol::Client, 1).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn authenticated_users_cannot_fill_the_http_listener() {
    let budget = SocketBudget::default();
    for _ in 0..2 * budget.limit(Protocol::Http) {
        hold(admit(&budget, Protocol::Http, 1).await.inspect(Permit::mark_authenticated));
    }
}

#[tokio::test(start_paused = true)]
async fn only_so_many_connections_of_a_user_are_protected() {
    let (budget, user, mut held) = (SocketBudget::default(), Arc::from("user"), Vec::new());
    for _ in 0..=MAX_CONNECTIONS_PER_USER {
        held.extend(
            admit(&budget, Protocol::Http, 1)
                .await
                .inspect(|permit| permit.mark_authenticated_as(&user)),
        );
    }
    assert_eq!(budget.handshakes.used(), Protocol::Http.handshake_bytes());
    held.swap_remove(0);
    held[0].mark_authenticated_as(&user);
    assert_eq!(budget.handshakes.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn unread_responses_are_bounded() {
    let (budget, mut held) = (SocketBudget::new(1024, Pool::new(1 << 20)), Vec::new());
    for _ in 0..3 {
        let permit = admit(&budget, Protocol::Metrics, 1).await.unwrap();
        permit.record_response(1 << 20);
        held.push(permit);
    }
    let evicted: Vec<_> = held.iter().map(|permit| *permit.0.evicted.borrow()).collect();
    assert_eq!(evicted, [true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn only_unauthenticated_connections_of_a_busy_address_are_paced() {
    let budget = SocketBudget::new(4096, Pool::new(1 << 30));
    let mut permits = Vec::new();
    for host in [2].into_iter().chain([1; 265]) {
        permits.extend(admit(&budget, Protocol::Http, host).await);
    }
    permits[1].mark_authenticated();
    for (permit, millis) in permits.iter().zip([0, 0, 100]) {
        let start = Instant::now();
        permit.pace().await;
        assert_eq!(start.elapsed().as_millis(), millis);
    }
}
