//! Tests for the reporting of skip reasons.

use reconciler_planner::plan::plan;
use reconciler_planner::skip_reason::SkipKind;

use crate::fixture::{desired, down, forgotten, observed, skip_messages};

#[test]
fn each_skip_reason_is_reported_once() {
    let world = forgotten(down(observed(4, &[1, 2, 3]), &[2]), &[3]);
    assert_eq!(
        skip_messages(&desired(5), &world),
        [
            "the member on n3 is dangling: the node has left the cluster, and auto_remove is off",
            "3 of 5 members; adding the only eligible node would make the size even",
            "cannot grow: the member on n2 is down",
        ]
    );
    let kinds: Vec<&str> = plan(&desired(5), &world)
        .skip_reasons
        .iter()
        .map(|skip_reason| SkipKind::as_str(skip_reason.kind()))
        .collect();
    assert_eq!(kinds, ["dangling", "even_size", "member_down"]);
}

#[test]
fn unnamed_node_is_shown_by_id() {
    let mut world = forgotten(observed(3, &[1, 2, 3]), &[3]);
    crate::fixture::update_member(&mut world, 3, |member| member.name = None);
    let expected = "the member on 0000000000000003 is dangling: the node has left the cluster, and \
         auto_remove is off";
    assert_eq!(skip_messages(&desired(3), &world), [expected]);
}
