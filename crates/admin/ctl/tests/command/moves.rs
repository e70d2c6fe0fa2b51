//! Commands that move and replay messages.

use admin_api::moves::MoveStatus;
use ctl::exit::Exit;

use crate::fixtures::ok;
use crate::run_ctl;

const STARTED: &str = r#"{"id":"7","state":"running"}"#;

#[test]
fn replay_waits_for_its_end_and_prints_skip_reasons() {
    let done = r#"{"id":"7","state":"completed","moved":1,"skipped":1,"finished_at":5,
        "skip_reasons":{"not_found":1,"not_ready":0}}"#;
    let args = ["-q", "replay_dead_letters", "dead", "--ids", "3,4"];
    let (exit, out, _, requests) = run_ctl(&args, &[STARTED, done].map(ok::<MoveStatus>));
    assert_eq!(exit, Exit::Incomplete);
    assert_eq!(out, "id\t7\nstate\tcompleted\nmoved\t1\nskipped\t1\nnot_found\t1\n");
    assert!(requests[0].contains(r#""ids":["3","4"]"#), "{requests:?}");
    assert_eq!(requests[1], "GET /api/moves/%2F/7");
}

#[test]
fn failed_move_fails_the_command() {
    let failed =
        r#"{"id":"7","state":"failed","error":"target queue 'b' is full","finished_at":5}"#;
    let (exit, _, err, _) =
        run_ctl(&["move_messages", "a", "b"], &[STARTED, failed].map(ok::<MoveStatus>));
    assert_eq!((exit, err.as_str()), (Exit::Unavailable, "Error:\ntarget queue 'b' is full\n"));
    let (exit, _, _, requests) =
        run_ctl(&["move_messages", "a", "b", "--no-wait"], &[ok::<MoveStatus>(STARTED)]);
    assert_eq!((exit, requests.len()), (Exit::Success, 1));
}
